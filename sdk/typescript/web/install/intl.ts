/** Adds `Intl` with `DateTimeFormat`. */

import data from "lockstep-data";
import { DateFormat, type Locales } from "../dates.ts";
import type { Options } from "../patterns.ts";

const MISSING =
  "Collator DisplayNames DurationFormat ListFormat Locale NumberFormat PluralRules RelativeTimeFormat Segmenter";

/** Works with and without `new`. */
function DateTimeFormat(locales: Locales, options?: Options): DateFormat {
  return new DateFormat(data, locales, options);
}
DateTimeFormat.prototype = DateFormat.prototype;
DateTimeFormat.supportedLocalesOf = (locales: Locales = []) =>
  [locales].flat().filter((tag) => Object.hasOwn(data.locales, tag.toLowerCase()));

const intl = { DateTimeFormat };
// Libraries test for these classes and bring their own, so reading one must not throw.
for (const name of MISSING.split(" ")) {
  Object.defineProperty(intl, name, {
    configurable: true,
    get: () => void console.warn(`warning: a state machine has no Intl.${name}`),
    set: (value) => Object.defineProperty(intl, name, { value, writable: true }),
  });
}

Object.assign(globalThis, { Intl: intl });
