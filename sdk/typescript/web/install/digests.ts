/** Adds `crypto` with digests. */

import { sha1 } from "lockstep-package:@noble/hashes/legacy.js";
import { sha256, sha384, sha512 } from "lockstep-package:@noble/hashes/sha2.js";
import { createCrypto } from "../crypto.ts";

const HASHES = { sha1, sha256, sha384, sha512 };

Object.assign(globalThis, { crypto: createCrypto((name, data) => HASHES[name as keyof typeof HASHES](data)) });
