// A user's bytes: their form in the API, and their display as text in which nothing is hidden.
/** @import { Child } from "./types.js" */
import { h } from "./dom.js";

/** Control, bidirectional and invisible characters, and the spaces that look like the ordinary one. */
const HIDDEN = /((?:(?![ \n])[\p{C}\p{Z}\p{DI}\u2800])+)/u;
const HIDDEN_IN_LINE = /((?:^ | $|(?! )[\p{C}\p{Z}\p{DI}\u2800])+)/u;
const NAMED = new Map(Object.entries({ "\n": "\\n", "\r": "\\r", "\t": "\\t" }));
const HEX = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));

/** @param {string} text @returns {Uint8Array} */
export const fromText = (text) => new TextEncoder().encode(text);

/** Returns null unless the bytes are UTF-8. @param {Uint8Array} bytes */
export function toText(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

/** @param {Uint8Array} bytes */
export const toHex = (bytes, separator = "") => Array.from(bytes, (byte) => HEX[byte]).join(separator);

/** @param {string} text @returns {Uint8Array} */
export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^\da-f]/i.test(digits)) throw new Error("Hex needs pairs of the digits 0-9 and a-f.");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => Number.parseInt(pair, 16));
}

/** Returns the field `name` or `nameHex` of a reply. @param {object} object @param {string} name */
export function take(object, name) {
  const hex = Reflect.get(object, `${name}Hex`);
  return hex === undefined ? fromText(Reflect.get(object, name) ?? "") : fromHex(hex);
}

/** @param {string} text */
export const hidesCharacters = (text) => HIDDEN.test(text.replaceAll("\t", ""));

/** @param {string} character */
function escaped(character) {
  const code = character.codePointAt(0) ?? 0;
  return NAMED.get(character) ?? (code < 128 ? `\\x${HEX[code]}` : `\\u{${code.toString(16)}}`);
}

/**
 * Returns text with marked escapes. Bytes that are not UTF-8 show only their printable ASCII.
 * @param {Uint8Array | string} data @returns {Child}
 */
export function visible(data, { lines = false, limit = 100_000 } = {}) {
  const text = typeof data === "string" ? data : toText(data);
  const start =
    text?.slice(0, limit) ?? String.fromCharCode(.../** @type {Uint8Array} */ (data).subarray(0, limit / 4));
  const parts = start.split(text === null ? /([^ -~]+)/ : lines ? HIDDEN : HIDDEN_IN_LINE);
  const show = text === null ? (/** @type {string} */ byte) => `\\x${HEX[byte.charCodeAt(0)]}` : escaped;
  return [
    parts.map((part, index) => (index % 2 ? h("span", "escape", Array.from(part, show).join("")) : part)),
    (text ?? data).length > start.length && h("span", "escape", "…"),
  ];
}

/** Shows a name or the start of a value on one line. @param {Uint8Array | string} data */
export const inline = (data, limit = 300) =>
  data.length ? h("code", "", visible(data, { limit })) : h("span", "muted", "empty");
