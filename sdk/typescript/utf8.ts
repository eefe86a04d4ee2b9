/**
 * Adds `TextEncoder` and `TextDecoder` to QuickJS. They go through Base64 and URI escapes, because those built-in
 * functions take far fewer steps than a loop in JavaScript.
 */

const Bytes = Uint8Array as unknown as { fromBase64(text: string): Uint8Array };

const ASCII = /^[^\x80-\uffff]*$/;

/** Matches a run of ASCII bytes or a valid UTF-8 sequence, and captures the longest invalid start of one otherwise. */
const SEQUENCE = (() => {
  const tail = "[\\x80-\\xbf]";
  const three = `(?:\\xe0[\\xa0-\\xbf]|\\xed[\\x80-\\x9f]|[\\xe1-\\xec\\xee\\xef]${tail})`;
  const four = `(?:\\xf0[\\x90-\\xbf]|\\xf4[\\x80-\\x8f]|[\\xf1-\\xf3]${tail})`;
  const valid = `[^\\x80-\\xff]+|[\\xc2-\\xdf]${tail}|${three}${tail}|${four}${tail}{2}`;
  return new RegExp(`${valid}|(${three}|${four}${tail}?|.)`, "g");
})();

class Encoder {
  readonly encoding = "utf-8";

  encode(text = ""): Uint8Array {
    return Bytes.fromBase64(btoa(ASCII.test(text) ? text : unescape(encodeURIComponent(text.toWellFormed()))));
  }
}

class Decoder {
  readonly encoding = "utf-8";
  readonly fatal: boolean;
  readonly ignoreBOM: boolean;

  constructor(label = "utf-8", { fatal = false, ignoreBOM = false } = {}) {
    if (!/^utf-?8$/i.test(label)) throw new RangeError("TextDecoder supports only UTF-8 in a state machine");
    this.fatal = fatal;
    this.ignoreBOM = ignoreBOM;
  }

  decode(input: ArrayBuffer | ArrayBufferView = new Uint8Array()): string {
    const isView = ArrayBuffer.isView(input);
    const bytes = isView ? new Uint8Array(input.buffer, input.byteOffset, input.byteLength) : new Uint8Array(input);
    const text = this.#decodeBinary(atob((bytes as unknown as { toBase64(): string }).toBase64()));
    return !this.ignoreBOM && text[0] === "\ufeff" ? text.slice(1) : text;
  }

  #decodeBinary(binary: string): string {
    try {
      return ASCII.test(binary) ? binary : decodeURIComponent(escape(binary));
    } catch {
      if (this.fatal) throw new TypeError("the data is not valid UTF-8");
      const replaced = binary.replace(SEQUENCE, (sequence, invalid) => (invalid ? "\xef\xbf\xbd" : sequence));
      return decodeURIComponent(escape(replaced));
    }
  }
}

Object.assign(globalThis, { TextEncoder: Encoder, TextDecoder: Decoder });

export {};
