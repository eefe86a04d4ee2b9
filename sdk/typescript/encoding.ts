/** Conversions between bytes and text. */

import { native } from "./native.ts";

/** Bytes, or text that stands for its UTF-8 encoding. */
export type Data = Uint8Array | string;

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
const strictDecoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Encodes text as UTF-8, and returns bytes as they are. It throws if the text has an unpaired surrogate. */
export function toBytes(data: Data): Uint8Array {
  if (typeof data === "string") {
    if (data.isWellFormed()) return native ? native.encodeUtf8(data) : encoder.encode(data);
    throw new TypeError(
      `the text ${JSON.stringify(data.slice(0, 64))} has an unpaired surrogate, which UTF-8 cannot keep`,
    );
  }
  if (data instanceof Uint8Array) return data;
  throw new TypeError(`expected a string or a Uint8Array, but got ${typeof data}`);
}

/** Decodes UTF-8. Invalid bytes become U+FFFD. */
export function toText(bytes: Uint8Array): string {
  return (bytes instanceof Uint8Array ? native?.decodeUtf8(bytes) : null) ?? decoder.decode(bytes);
}

/**
 * Decodes a key. In one that is not UTF-8, each byte from 0x80 on becomes an unpaired surrogate. Keys thus stay
 * distinct, and {@link toBytes} refuses the text instead of returning another key.
 */
export function keyToText(key: Uint8Array): string {
  try {
    return native?.decodeUtf8(key) ?? strictDecoder.decode(key);
  } catch {
    return Array.from(key, (byte) => String.fromCharCode(byte < 0x80 ? byte : 0xdc00 + byte)).join("");
  }
}
