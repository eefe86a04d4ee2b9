/**
 * Makes the `toLocale…String` methods of `Date` follow their arguments if these include a `timeZone`.
 *
 * Other calls keep the fixed format of QuickJS, because machines have stored it. The build warns about them.
 */

import data from "lockstep-data";
import { DateFormat, type Locales } from "../dates.ts";
import type { Options } from "../patterns.ts";
import { findZone, wallClock } from "../zones.ts";

/** The defaults apply unless the options have one of the names. */
const DATE = { defaults: ["year", "month", "day"], names: ["weekday", "dateStyle"] };
const TIME = { defaults: ["hour", "minute", "second"], names: ["fractionalSecondDigits", "timeStyle"] };
const METHODS = { toLocaleString: [DATE, TIME], toLocaleDateString: [DATE], toLocaleTimeString: [TIME] };

for (const [method, groups] of Object.entries(METHODS)) {
  const fixed: (this: Date) => string = Reflect.get(Date.prototype, method);
  const names = groups.flatMap((group) => [...group.defaults, ...group.names]);
  const defaults = Object.fromEntries(groups.flatMap((group) => group.defaults.map((name) => [name, "numeric"])));

  Reflect.set(Date.prototype, method, function (this: Date, locales: Locales, options?: Options): string {
    if (options?.timeZone === undefined || Number.isNaN(this.getTime())) return fixed.call(this);
    const zone = findZone(data.zones, String(options.timeZone));
    const hasFields = names.some((name) => options[name] !== undefined);
    try {
      return new DateFormat(data, locales, hasFields ? options : { ...options, ...defaults }).format(this);
    } catch (error) {
      // Existing machines pass any locale and any option, and must not start to fail.
      console.warn(`warning: ${method} uses a fixed format, because ${(error as Error).message}`);
      return fixed.call(wallClock(zone, this.getTime()));
    }
  });
}
