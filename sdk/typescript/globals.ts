/** Makes the clock and random numbers follow the current call. The originals would trap without a message. */

import type { Context } from "./context.ts";
import { encode } from "./json.ts";

/** Returns the context of the current call, or throws an error that names the feature that needs it. */
export let contextFor: (feature: string) => Context;

/**
 * Installs these globals and `others`, and returns a function that restores the originals. `current` returns
 * nothing while the build runs the machine's top-level code.
 */
export function installGlobals(current: () => Context | undefined, others: Record<string, unknown>): () => void {
  const context = (feature: string): Context => current() ?? unavailable(`${feature} outside a handler`);
  contextFor = context;
  const now = () => context("the clock").timeMs;
  const timer = () => unavailable("a JavaScript timer; call context.setTimer instead");

  const RealDate = Date;
  const replacements = {
    Date: new Proxy(RealDate, {
      apply: () => new RealDate(now()).toString(),
      construct: (target, values, type) => Reflect.construct(target, values.length > 0 ? values : [now()], type),
    }),
    fetch: () => unavailable("the network"),
    performance: { now, timeOrigin: 0 },
    setInterval: timer,
    setTimeout: timer,
    ...others,
  };
  const restorers = [
    replace(Math, "random", () => context("Math.random").random()),
    replace(RealDate, "now", now),
    // Libraries recognize a date by comparing its constructor with the global.
    replace(RealDate.prototype, "constructor", replacements.Date),
    ...Object.entries(replacements).map(([name, value]) => replace(globalThis, name, value)),
  ];
  return () => {
    for (const restore of restorers) restore();
  };
}

function replace(owner: object, name: string, value: unknown): () => void {
  const original = Object.getOwnPropertyDescriptor(owner, name) ?? { value: undefined };
  Object.defineProperty(owner, name, { value, configurable: true, writable: true });
  return () => Object.defineProperty(owner, name, original);
}

/** Throws the error for a feature that no machine has. */
export function unavailable(feature: string): never {
  throw new Error(`a state machine cannot use ${feature}`);
}

/** Returns text for any value, including one with a cycle. */
export function show(value: unknown): string {
  if (typeof value !== "object" || value instanceof Error) return String(value);
  for (const format of [() => encode(value, "message", "value"), () => JSON.stringify(value)]) {
    try {
      return format();
    } catch {
      // The next format loses more.
    }
  }
  return Object.prototype.toString.call(value);
}
