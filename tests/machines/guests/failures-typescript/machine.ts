/** Fails in each way that has a stack. failures-rust describes the requests. */

import * as inner from "./inner.ts";
import type { Context, Machine } from "./lockstep/index.ts";

function outer(context: Context, way: string): unknown {
  const ways: Record<string, (context: Context) => unknown> = inner;
  return way ? ways[way]?.(context) : 0;
}

export default {
  async apply(context, request) {
    const result = outer(context, JSON.parse(new TextDecoder().decode(request)));
    return String(await result);
  },
} satisfies Machine;
