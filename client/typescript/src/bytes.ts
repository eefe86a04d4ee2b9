/** Bytes on every platform. In Node.js, each result is a `Buffer`, on which the users of its client rely. */

const NodeBuffer: typeof Buffer | undefined = globalThis.Buffer;
const [ENCODER, DECODER] = [new TextEncoder(), new TextDecoder("utf-8", { ignoreBOM: true })];

/** Encodes text as UTF-8, and copies bytes. */
export function toBytes(data: string | Uint8Array): Uint8Array {
  if (NodeBuffer) return NodeBuffer.from(data);
  return typeof data === "string" ? ENCODER.encode(data) : new Uint8Array(data);
}

/** Replaces what is not UTF-8. */
export function toText(bytes: Uint8Array): string {
  return DECODER.decode(bytes);
}

export function concat(chunks: Uint8Array[], size: number): Uint8Array {
  if (NodeBuffer) return NodeBuffer.concat(chunks, size);
  const bytes = new Uint8Array(size);
  let offset = 0;
  for (const chunk of chunks) {
    bytes.set(chunk, offset);
    offset += chunk.length;
  }
  return bytes;
}

/** Returns a field that the server sends either as text or in base64. */
export function bytesIn(fields: Record<string, unknown>, name: string): Uint8Array {
  const binary = fields[`${name}_base64`];
  if (typeof binary !== "string") return toBytes(String(fields[name] ?? ""));
  return NodeBuffer?.from(binary, "base64") ?? Uint8Array.from(atob(binary), (it) => it.charCodeAt(0));
}

/** Returns at least 122 random bits as text. A page without HTTPS has no `randomUUID`. */
export function randomText(): string {
  return crypto.randomUUID?.() ?? crypto.getRandomValues(new Uint32Array(4)).join("-");
}
