/** The exports of `machine.wit`. `lockstep machine build` bundles this module before the machine. */

import "./async.ts";
import "./utf8.ts";

import host from "lockstep:machine/host@0.1.0";
import { type Call, Context } from "./context.ts";
import { toBytes, toText } from "./encoding.ts";
import { installGlobals, show } from "./globals.ts";
import { activate, answer, fire, type Machine, Rejection } from "./machine.ts";
import { complete } from "./promises.ts";

/** The file and line that each line of the bundle came from. It is empty for the SDK and for packages. */
declare const lockstepOrigins: string[];

// The default of ten frames can end inside the SDK, before the machine's own code.
Error.stackTraceLimit = 64;

let machine: Machine = {};
let current: Context | undefined;
const log = (...values: unknown[]) => current?.log(values.map(show).join(" "));
installGlobals(() => current, { console: { debug: log, error: log, info: log, log, trace: log, warn: log } });

/** Runs the machine's top-level code, which may use `await`. */
export function register(load: () => Promise<{ default?: Machine }>): void {
  if (typeof load !== "function") throw new Error("this SDK needs version 0.1.2 or later of the lockstep program");
  const exported = complete(load, false).default;
  if (!exported) throw new Error("machine.ts must export a machine as its default");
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
  run(call, (context) => activate(machine, context));
}

function run<T>(call: Call, handler: (context: Context) => T | Promise<T>): T {
  const context = new Context(host, call);
  current = context;
  try {
    return complete(() => handler(context));
  } catch (error) {
    // componentize-qjs turns a thrown value into the error of the result.
    if (error instanceof Rejection) throw error.detail;
    return host.abort(toBytes(show(error).toWellFormed() + location(error)));
  } finally {
    Context.end(context);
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
