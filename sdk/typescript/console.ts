/** The `console` of a component. Each method writes at most one line to the replica's log, with objects as JSON. */

import type { Context } from "./context.ts";
import { show } from "./globals.ts";

/** `current` returns nothing while the build runs the machine's top-level code, whose output is dropped. */
export function createConsole(current: () => Context | undefined): object {
  const log = (...values: unknown[]) => current()?.log(formatLogLine(values));
  const first = (value: unknown) => log(value);
  const group = (...label: unknown[]) => void (label.length > 0 && log(...label));
  // The clock stands still during a call.
  const timeLog = (label = "default", ...values: unknown[]) => log("%s: 0ms", label, ...values);
  const ignore = () => {};

  // Each call counts for itself, because an instance lasts for an unpredictable number of calls.
  const counts = new Map<string, number>();
  let counting: Context | undefined;
  const count = (label = "default") => {
    if (counting !== current()) counts.clear();
    counting = current();
    counts.set(label, (counts.get(label) ?? 0) + 1);
    log("%s:", label, counts.get(label));
  };

  return {
    assert(condition: unknown, ...values: unknown[]) {
      if (!condition) log(values.length > 0 ? `Assertion failed: ${formatLogLine(values)}` : "Assertion failed");
    },
    count,
    countReset: (label = "default") => void counts.delete(label),
    ...{ debug: log, dirxml: log, error: log, info: log, log, trace: log, warn: log },
    ...{ dir: first, table: first, group, groupCollapsed: group, timeEnd: timeLog, timeLog },
    ...{ clear: ignore, groupEnd: ignore, profile: ignore, profileEnd: ignore, time: ignore, timeStamp: ignore },
  };
}

function formatLogLine(values: unknown[]): string {
  if (values.length > 1 && typeof values[0] === "string" && values[0].includes("%")) {
    values[0] = values[0].replace(/%[%cdfijoOs]/g, (specifier) => {
      if (specifier === "%%") return "%";
      if (values.length === 1) return specifier;
      const text = show(values.splice(1, 1)[0]);
      if (specifier === "%i") return String(Number.parseInt(text, 10));
      return specifier === "%c" ? "" : text;
    });
  }
  return values.map(show).join(" ");
}
