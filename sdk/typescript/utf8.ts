/**
 * Adds `TextEncoder` and `TextDecoder` to QuickJS. Without the host, and for streams and invalid data, they go through
 * Base64 and URI escapes. Those built-in functions take far fewer steps than a loop in JavaScript.
 */

import { native } from "./native.ts";

const Bytes = Uint8Array as unknown as { fromBase64(text: string): Uint8Array };

/**
 * Matches the ASCII characters at the start of a text. Each turn of a loop in a pattern takes more steps than its
 * character does, so the first loop takes many at once.
 */
const ASCII = new RegExp(`(?:${"[\\0-\\x7f]".repeat(16)})*[\\0-\\x7f]*`, "y");

function isAscii(text: string): boolean {
  ASCII.lastIndex = 0;
  return ASCII.test(text) && ASCII.lastIndex === text.length;
}

/** Matches a run of ASCII bytes or a valid UTF-8 sequence, and captures the longest invalid start of one otherwise. */
const SEQUENCE = (() => {
  const tail = "[\\x80-\\xbf]";
  const three = `(?:\\xe0[\\xa0-\\xbf]|\\xed[\\x80-\\x9f]|[\\xe1-\\xec\\xee\\xef]${tail})`;
  const four = `(?:\\xf0[\\x90-\\xbf]|\\xf4[\\x80-\\x8f]|[\\xf1-\\xf3]${tail})`;
  const valid = `[^\\x80-\\xff]+|[\\xc2-\\xdf]${tail}|${three}${tail}|${four}${tail}{2}`;
  return new RegExp(`${valid}|(${three}|${four}${tail}?|.)`, "g");
})();

/** Matches a sequence that the next part of a stream may complete. */
const INCOMPLETE = /(?:[\xc2-\xdf]|[\xe0-\xef][\x80-\xbf]?|[\xf0-\xf4][\x80-\xbf]{0,2})$/;

class Encoder {
  readonly encoding = "utf-8";

  encode(text = ""): Uint8Array {
    if (native && typeof text === "string") return native.encodeUtf8(text.toWellFormed());
    return Bytes.fromBase64(btoa(isAscii(text) ? text : unescape(encodeURIComponent(text.toWellFormed()))));
  }
}

class Decoder {
  readonly encoding = "utf-8";
  readonly fatal: boolean;
  readonly ignoreBOM: boolean;
  #incomplete = "";
  #hasStarted = false;

  constructor(label = "utf-8", { fatal = false, ignoreBOM = false } = {}) {
    if (!/^utf-?8$/i.test(label)) throw new RangeError("TextDecoder supports only UTF-8 in a state machine");
    this.fatal = fatal;
    this.ignoreBOM = ignoreBOM;
  }

  decode(input: ArrayBuffer | ArrayBufferView = new Uint8Array(), options?: { stream?: boolean }): string {
    const isView = ArrayBuffer.isView(input);
    const bytes = isView ? new Uint8Array(input.buffer, input.byteOffset, input.byteLength) : new Uint8Array(input);
    const isWhole = !this.#incomplete && !options?.stream;
    const text = (isWhole ? native?.decodeUtf8(bytes) : null) ?? this.#decodePart(bytes, options?.stream);
    const keepsBOM = this.ignoreBOM || this.#hasStarted;
    this.#hasStarted = !!options?.stream && (this.#hasStarted || text !== "");
    return !keepsBOM && text[0] === "\ufeff" ? text.slice(1) : text;
  }

  #decodePart(bytes: Uint8Array, isStream?: boolean): string {
    const binary = this.#incomplete + atob((bytes as unknown as { toBase64(): string }).toBase64());
    this.#incomplete = (isStream && INCOMPLETE.exec(binary.slice(-3))?.[0]) || "";
    return this.#decodeBinary(this.#incomplete ? binary.slice(0, -this.#incomplete.length) : binary);
  }

  #decodeBinary(binary: string): string {
    try {
      return isAscii(binary) ? binary : decodeURIComponent(escape(binary));
    } catch {
      if (this.fatal) throw new TypeError("the data is not valid UTF-8");
      const replaced = binary.replace(SEQUENCE, (sequence, invalid) => (invalid ? "\xef\xbf\xbd" : sequence));
      return decodeURIComponent(escape(replaced));
    }
  }
}

Object.assign(globalThis, { TextEncoder: Encoder, TextDecoder: Decoder });
