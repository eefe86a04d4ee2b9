/** Makes the clock, random numbers and the console follow the current call. The originals would trap without a message. */

import type { Context } from "./context.ts";
import { toJson } from "./encoding.ts";

/** Installs the globals. `current` returns nothing while the build runs the machine's top-level code. */
export function installGlobals(current: () => Context | undefined): void {
  const context = (feature: string): Context => current() ?? unavailable(`${feature} outside a handler`);
  const now = () => context("the clock").timeMs;
  const log = (...values: unknown[]) => current()?.log(values.map(show).join(" "));
  const timer = () => unavailable("a JavaScript timer; call context.setTimer instead");

  Math.random = () => context("Math.random").random();
  Date.now = now;
  const RealDate = Date;
  const replacements = {
    Date: new Proxy(RealDate, {
      apply: () => new RealDate(now()).toString(),
      construct: (target, values, type) => Reflect.construct(target, values.length > 0 ? values : [now()], type),
    }),
    console: { debug: log, error: log, info: log, log, trace: log, warn: log },
    fetch: () => unavailable("the network"),
    performance: { now, timeOrigin: 0 },
    setInterval: timer,
    setTimeout: timer,
  };
  for (const [name, value] of Object.entries(replacements)) {
    Object.defineProperty(globalThis, name, { value, configurable: true, writable: true });
  }
}

function unavailable(feature: string): never {
  throw new Error(`a state machine cannot use ${feature}`);
}

/** Returns text for any value, including one with a cycle. */
export function show(value: unknown): string {
  try {
    return typeof value === "object" && !(value instanceof Error) ? toJson(value) : String(value);
  } catch {
    return Object.prototype.toString.call(value);
  }
}
