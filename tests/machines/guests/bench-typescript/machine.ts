/** The benchmark's guest. bench-rust describes its requests. */

import { type Machine, Rejection } from "./lockstep/index.ts";

const view = (bytes: Uint8Array): DataView => new DataView(bytes.buffer, bytes.byteOffset);

export default {
  apply(context, request) {
    if (request.length < 8) throw new Rejection("the request has no key");
    const key = request.slice(0, 8);
    const old = context.get(key);
    view(request).setBigUint64(0, (old ? view(old).getBigUint64(0, true) : 0n) + 1n, true);
    context.put(key, request);
    return request.subarray(0, 8);
  },
  query: (context, key) => context.get(key) ?? "",
} satisfies Machine;
