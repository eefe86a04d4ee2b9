/** The handlers of a state machine. */

import type { Context } from "./context.ts";
import { type Data, toBytes, toText } from "./encoding.ts";

/** Answers a request. */
export type Handler = (context: Context, request: Uint8Array) => Data;

/** A set of synchronous handlers. An exception discards the writes, events and timers of the call. */
export interface Machine {
  /** Executes a request that may change the state. */
  apply?: Handler;
  /** Answers a read-only request. */
  query?: Handler;
  /** Handles a timer. After an exception, the timer fires again five seconds later. */
  onTimer?: (context: Context, name: string) => void;
  /**
   * Runs whenever this code is activated, including on an empty service. After an exception, the previous code stays
   * active.
   */
  migrate?: (context: Context) => void;
}

/** Rejects a request. The client gets the detail. Any other exception counts as a bug, and fails the call as a trap. */
export class Rejection extends Error {
  override readonly name = "Rejection";
  readonly detail: Uint8Array;

  constructor(detail: Data) {
    super(typeof detail === "string" ? detail : toText(detail));
    this.detail = toBytes(detail);
  }
}

/** Calls the handler for a timer. Only hosts need this function. */
export function fire(machine: Machine, context: Context, name: string): void {
  if (!machine.onTimer) throw new Rejection("the machine has no onTimer handler");
  synchronous(machine.onTimer(context, name));
}

/** Calls the handler for a request or a query. Only hosts need this function. */
export function answer(machine: Machine, kind: "apply" | "query", context: Context, request: Uint8Array): Uint8Array {
  if (!machine[kind]) throw new Rejection(`the machine has no ${kind === "apply" ? "request" : kind} handler`);
  return toBytes(synchronous(machine[kind](context, request)));
}

/** Returns a handler's result, unless it is a promise, which nothing could wait for. */
export function synchronous<T>(result: T): T {
  if (result instanceof Promise) throw new TypeError("a handler must not be async");
  return result;
}
