/** JSON that keeps large integers exact. They pass through the built-in functions as strings with a random mark. */

import { randomUUID } from "node:crypto";

const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g");
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;
const UTF8 = new TextDecoder("utf-8", { fatal: true });

/** Encodes a `bigint` as an integer, and refuses the values that `JSON.stringify` would lose. */
export function toJson(value: unknown): string {
  return JSON.stringify(value, (_, item: unknown) => {
    if ((typeof item === "number" && !Number.isFinite(item)) || item instanceof Map || item instanceof Set) {
      throw new TypeError(`${item} has no JSON form`);
    }
    return typeof item === "bigint" ? MARK + item : item;
  }).replace(MARKED, "$1");
}

/** Decodes an integer that a `number` cannot hold exactly as a `bigint`. */
export function fromJson<T>(bytes: Uint8Array): T {
  const text = UTF8.decode(bytes);
  const value = JSON.parse(text);
  if (!/\d{16}/.test(text)) return value;
  const isLarge = (token: string): boolean => /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
  return JSON.parse(
    text.replace(STRING_OR_NUMBER, (token) => (isLarge(token) ? `"${MARK}${token}"` : token)),
    (_, item: unknown) => (typeof item === "string" && item.startsWith(MARK) ? BigInt(item.slice(MARK.length)) : item),
  );
}

/** Returns a field that the server sends either as text or in base64. */
export function bytesIn(fields: Record<string, unknown>, name: string): Buffer {
  const binary = fields[`${name}_base64`];
  return typeof binary === "string" ? Buffer.from(binary, "base64") : Buffer.from(String(fields[name] ?? ""));
}
