/** Formats dates as `Intl.DateTimeFormat` does, from the time zones and the patterns that the build has recorded. */

import { findPattern, type Locale, type Options, type Part, render } from "./patterns.ts";
import { findZoneNames } from "./zone-names.ts";
import { findZone, wallClock, type Zone, type Zones } from "./zones.ts";

export interface DateData {
  zones: Zones;
  /** The keys are tags in lower case. */
  locales: Record<string, Locale>;
}

export type Locales = string | string[] | undefined;

export const DEFAULT_LOCALE = "en-US";

/** The options that have only one supported value. */
const FIXED = Object.entries({ calendar: "gregory", numberingSystem: "latn", dayPeriod: undefined });

export class DateFormat {
  readonly #locale: Locale;
  readonly #zone: Zone;
  readonly #pattern: Part[];

  constructor(data: DateData, locales: Locales, options: Options = {}) {
    this.#zone = findZone(data.zones, options.timeZone === undefined ? "UTC" : String(options.timeZone));
    const tag = String([locales].flat()[0] ?? DEFAULT_LOCALE);
    const locale = data.locales[tag.toLowerCase()];
    this.#locale = locale?.patterns
      ? locale
      : refuse(`the locale ${tag}; the build recorded ${Object.keys(data.locales).join(", ")}`);
    for (const [name, value] of FIXED) {
      if (options[name] !== undefined && options[name] !== value) refuse(`the option ${name}: ${options[name]}`);
    }
    this.#pattern = findPattern(this.#locale, options) ?? refuse(`the options ${JSON.stringify(options)} in ${tag}`);
  }

  /** The standard binds this function, so that it can be passed to `map`. */
  get format(): (date?: Date | number) => string {
    return (date) => {
      const text = this.formatToParts(date).reduce((text, part) => text + part.value, "");
      return this.#locale.widensSpaces ? text.replaceAll("\u202f", " ") : text;
    };
  }

  formatToParts(date: Date | number = Date.now()): { type: string; value: string }[] {
    const timeMs = Math.trunc(Number(date));
    const local = wallClock(this.#zone, timeMs);
    if (Number.isNaN(local.getTime())) throw new RangeError("Invalid time value");
    const parts: { type: string; value: string }[] = [];
    for (const part of this.#pattern) {
      const [type, form] = part;
      const value = type === "timeZoneName" ? this.#zoneName(Number(form), timeMs, local) : render(part, local);
      const last = parts.at(-1);
      if (type === "literal" && last?.type === type) last.value += value;
      else parts.push({ type, value });
    }
    return parts;
  }

  #zoneName(style: number, timeMs: number, local: Date): string {
    const names = findZoneNames(this.#locale.zoneNames, this.#zone.name, timeMs, local.getTime() - timeMs);
    return names?.[style] ?? refuse(`the name of ${this.#zone.name} in the year ${local.getUTCFullYear()}`);
  }

  formatRange(): never {
    refuse("formatRange");
  }

  formatRangeToParts(): never {
    refuse("formatRangeToParts");
  }

  resolvedOptions(): Options {
    const known = {
      locale: this.#locale.name,
      calendar: "gregory",
      numberingSystem: "latn",
      timeZone: this.#zone.name,
    };
    const unknown = /^(weekday|era|year|month|day|hour.*|minute|second|fractionalSecondDigits|timeZoneName|.*Style)$/;
    return new Proxy(known, {
      get: (_, name) =>
        unknown.test(String(name)) ? refuse(`resolvedOptions().${String(name)}`) : Reflect.get(known, name),
    });
  }
}

function refuse(what: string): never {
  throw new RangeError(`Intl.DateTimeFormat in a state machine does not support ${what}`);
}
