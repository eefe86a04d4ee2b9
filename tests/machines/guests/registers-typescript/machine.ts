/** The torture test's guest. It has the requests and the state of registers-rust, and spreads a write over promises. */

import { type Context, type Machine, Rejection } from "./lockstep/index.ts";

interface Write {
  key: string;
  value: number;
  expected: number | null;
  fail: "reject" | "trap" | null;
}

interface Register {
  version: number;
  value: number;
}

const read = (context: Context, key: string | Uint8Array): Register =>
  context.getJson<Register>(key) ?? { version: 0, value: 0 };

const found = ({ version, value }: Register): string => JSON.stringify({ outcome: "found", version, found: value });

export default {
  async apply(context, request) {
    const { key, value, expected, fail }: Write = JSON.parse(new TextDecoder().decode(request));
    const old = read(context, key);
    if (expected !== null && expected !== old.version) return found(old);
    const version = old.version + 1;
    await Promise.resolve().then(() => context.putJson(key, { version, value }));
    // Nothing waits for this promise. The event still belongs to this call, and must vanish if the call fails.
    void Promise.resolve().then(() => context.emitJson("written", { key, version, value }));
    if (fail !== null) throw new (fail === "reject" ? Rejection : Error)("failed on request");
    return JSON.stringify({ outcome: "written", version });
  },
  query: (context, key) => found(read(context, key)),
} satisfies Machine;
