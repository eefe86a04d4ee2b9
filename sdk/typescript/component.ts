/** The exports of `machine.wit`. `lockstep machine build` bundles this module before the machine. */

import "./utf8.ts";

import host from "lockstep:machine/host@0.1.0";
import { type Call, Context } from "./context.ts";
import { toBytes, toText } from "./encoding.ts";
import { installGlobals, show } from "./globals.ts";
import { answer, fire, type Machine, Rejection, synchronous } from "./machine.ts";

/** The file and line that each line of the bundle came from. It is empty for the SDK and for packages. */
declare const lockstepOrigins: string[];

let machine: Machine = {};
let current: Context | undefined;
installGlobals(() => current);

export function register(exported: Machine): void {
  machine = exported;
}

export function apply(call: Call, request: Uint8Array): Uint8Array {
  return run(call, (context) => answer(machine, "apply", context, request));
}

export function query(call: Call, request: Uint8Array): Uint8Array {
  return run(call, (context) => answer(machine, "query", context, request));
}

export function onTimer(call: Call, name: Uint8Array): void {
  run(call, (context) => fire(machine, context, toText(name)));
}

export function migrate(call: Call): void {
  run(call, (context) => synchronous(machine.migrate?.(context)));
}

function run<T>(call: Call, handler: (context: Context) => T): T {
  current = new Context(host, call);
  try {
    return handler(current);
  } catch (error) {
    // componentize-qjs turns a thrown value into the error of the result.
    if (error instanceof Rejection) throw error.detail;
    return host.abort(toBytes(show(error) + location(error)));
  }
}

function location(error: unknown): string {
  const frames = error instanceof Error ? (error.stack ?? "") : "";
  for (const [, line] of frames.matchAll(/\.js:(\d+):\d+/g)) {
    const origin = lockstepOrigins[Number(line) - 1];
    if (origin) return ` (${origin})`;
  }
  return "";
}
