/** The exports of `machine.wit`. `lockstep machine build` bundles this module before the machine. */

import "./async.ts";
import "./utf8.ts";

import host from "lockstep:machine/host@0.3.0";
import { createConsole } from "./console.ts";
import { type Call, Context, type Entry } from "./context.ts";
import { toBytes, toText } from "./encoding.ts";
import { installGlobals, show } from "./globals.ts";
import { activate, answer, callBackfill, callOnAnswer, fire, type Machine, Rejection } from "./machine.ts";
import { Answer, type Answered } from "./messages.ts";
import { setNative } from "./native.ts";
import { complete } from "./promises.ts";
import { describeRoutes } from "./routes.ts";
import { noteFailure } from "./stack.ts";

let machine: Machine = {};
let current: Context | undefined;
installGlobals(() => current, { console: createConsole(() => current) });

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

export function onAnswer(call: Call, ...parts: Answered): void {
  run(call, (context) => callOnAnswer(machine, context, new Answer(...parts, host.answerDetails())));
}

export function backfill(call: Call, name: string, entry: Entry | null): void {
  run(call, (context) => callBackfill(machine, context, name, entry));
}

export function describe(call: Call): Uint8Array {
  return run(call, () => toBytes(describeRoutes(machine)));
}

function run<T>(call: Call, handler: (context: Context) => T | Promise<T>): T {
  const context = new Context(host, call, machine);
  current = context;
  setNative(host);
  try {
    return complete(() => handler(context));
  } catch (error) {
    // componentize-qjs turns a thrown value into the error of the result.
    if (error instanceof Rejection) throw error.detail;
    return host.abort(toBytes(show(error).toWellFormed() + noteFailure(error)));
  } finally {
    Context.end(context);
  }
}
