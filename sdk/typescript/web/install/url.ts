/** Adds `URL` and `URLSearchParams`, from the reference implementation of their standard. */

import { URL, URLSearchParams } from "lockstep-package:whatwg-url";

Object.assign(globalThis, { URL, URLSearchParams });
