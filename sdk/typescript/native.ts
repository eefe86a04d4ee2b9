/** The host's conversions of text, which take a fraction of the steps of those in JavaScript. */

/** The functions of the `host` interface for text. Each takes only well-formed strings. */
export interface TextHost {
  encodeUtf8(text: string): Uint8Array;
  decodeUtf8(bytes: Uint8Array): string | null;
  /** Returns "" unless `JSON.parse` is exact for the text. */
  decodeJson(bytes: Uint8Array): string;
  getJson(key: string): string | null;
  putText(key: string, value: string): void;
}

/** Is set only during a call. Top-level code, the stack of a trapped call and unit tests have no such host. */
export let native: TextHost | undefined;

/** Only hosts need this function. */
export function setNative(host: TextHost | undefined): void {
  native = host;
}
