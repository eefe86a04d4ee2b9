/** Adds `crypto` without digests. */

import { createCrypto } from "../crypto.ts";

Object.assign(globalThis, { crypto: createCrypto() });
