/** Conversions between bytes, text and JSON. Integers stay exact. */

/** Bytes, or text that stands for its UTF-8 encoding. */
export type Data = Uint8Array | string;

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
const strictDecoder = new TextDecoder("utf-8", { fatal: true });

/** Matches each string and each number of a valid JSON text. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

/** Encodes text as UTF-8, and returns bytes as they are. */
export function toBytes(data: Data): Uint8Array {
  if (typeof data === "string") return encoder.encode(data);
  if (data instanceof Uint8Array) return data;
  throw new TypeError(`expected a string or a Uint8Array, but got ${typeof data}`);
}

/** Decodes UTF-8. Invalid bytes become U+FFFD. */
export function toText(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

/** Decodes JSON. An integer that a `number` cannot hold exactly becomes a `bigint`. */
export function fromJson(data: Data): unknown {
  const text = typeof data === "string" ? data : strictDecoder.decode(data);
  const value: unknown = JSON.parse(text);
  if (!hasUnsafeInteger(value)) return value;
  // The parser sees only the indexes of the numbers, so it cannot round them.
  const numbers: string[] = [];
  const indexed = text.replace(TOKEN, (token) => (token[0] === '"' ? token : String(numbers.push(token) - 1)));
  return JSON.parse(indexed, (_, item: unknown) => (typeof item === "number" ? exact(numbers[item] ?? "") : item));
}

/** Encodes a value as JSON. A `bigint` becomes an integer, and `undefined` becomes `null`. */
export function toJson(value: unknown): string {
  try {
    return JSON.stringify(value) ?? "null";
  } catch {
    // The value contains a bigint, or fails again below.
    const numbers: string[] = [];
    const indexed = JSON.stringify(value, (_, item: unknown) =>
      typeof item === "bigint" || Number.isFinite(item) ? numbers.push(String(item)) - 1 : item,
    );
    return indexed.replace(TOKEN, (token) => (token[0] === '"' ? token : (numbers[Number(token)] ?? token)));
  }
}

function hasUnsafeInteger(value: unknown): boolean {
  if (typeof value === "number") return Math.abs(value) > Number.MAX_SAFE_INTEGER;
  return typeof value === "object" && value !== null && Object.values(value).some(hasUnsafeInteger);
}

function exact(token: string): number | bigint {
  const number = Number(token);
  return Number.isSafeInteger(number) || /[.eE]/.test(token) ? number : BigInt(token);
}
