/** The global `crypto`. Its random values follow the call, so they are the same on every replica and not secret. */

import { contextFor, unavailable } from "../globals.ts";

/** Computes a digest. The name is `sha1`, `sha256`, `sha384` or `sha512`. */
export type Hash = (name: string, data: Uint8Array) => Uint8Array;

const RANDOM_BYTES_MAX = 65_536;
const KEY_METHODS =
  "decrypt deriveBits deriveKey encrypt exportKey generateKey importKey sign unwrapKey verify wrapKey";

/** Returns the global. Without a hash function, it has no `subtle`. */
export function createCrypto(hash?: Hash): object {
  return { getRandomValues, randomUUID, subtle: hash && createSubtle(hash) };
}

function getRandomValues<T extends ArrayBufferView>(array: T): T {
  if (!ArrayBuffer.isView(array) || !/int/i.test(Object.prototype.toString.call(array))) {
    throw new DOMException("crypto.getRandomValues needs a typed array of integers", "TypeMismatchError");
  }
  if (array.byteLength > RANDOM_BYTES_MAX) {
    throw new DOMException(`crypto.getRandomValues fills at most ${RANDOM_BYTES_MAX} bytes`, "QuotaExceededError");
  }
  const context = contextFor("crypto.getRandomValues");
  const words = new BigUint64Array(Math.ceil(array.byteLength / 8)).map(() => context.randomBits());
  bytesOf(array).set(new Uint8Array(words.buffer, 0, array.byteLength));
  return array;
}

function randomUUID(): string {
  const context = contextFor("crypto.randomUUID");
  // Six bits give the version and the variant.
  const words = [(context.randomBits() & ~0xf000n) | 0x4000n, (context.randomBits() >> 2n) | (1n << 63n)];
  const digits = words.map((word) => word.toString(16).padStart(16, "0")).join("");
  return digits.replace(/(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-");
}

function createSubtle(hash: Hash): object {
  const refusals = KEY_METHODS.split(" ").map((name) => [name, async () => unavailable(`crypto.subtle.${name}`)]);
  return {
    ...Object.fromEntries(refusals),
    async digest(algorithm: string | { name: string }, data: ArrayBuffer | ArrayBufferView): Promise<ArrayBuffer> {
      const name = typeof algorithm === "string" ? algorithm : algorithm.name;
      if (!/^sha-(1|256|384|512)$/i.test(name)) throw new DOMException(`unknown digest ${name}`, "NotSupportedError");
      return new Uint8Array(hash(`sha${name.slice(4)}`, bytesOf(data))).buffer;
    },
  };
}

function bytesOf(data: ArrayBuffer | ArrayBufferView): Uint8Array {
  if (ArrayBuffer.isView(data)) return new Uint8Array(data.buffer, data.byteOffset, data.byteLength);
  if (data instanceof ArrayBuffer) return new Uint8Array(data);
  throw new TypeError(`expected an ArrayBuffer or a view of one, but got ${typeof data}`);
}
