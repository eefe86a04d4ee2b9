/**
 * Records how Node.js formats dates in a locale during the build, and replays that in a component.
 *
 * A machine thus agrees with its unit tests, and needs neither the data of all locales nor a search for the best pattern.
 */

import { NAME_STYLES, recordZoneNames, type ZoneNames } from "./zone-names.ts";

export type Options = Record<string, unknown>;

/** A part's type, and its number of digits or a text for each of its values. A zone's name has its style's index. */
export type Part = [type: string, form: number | string[]];

export interface Locale {
  name: string;
  parts: Part[];
  /** Lists the indexes of the parts for each key of options. */
  patterns: Record<string, string>;
  zoneNames: ZoneNames;
  /** Whether `format` has a plain space where `formatToParts` has U+202F, as in most versions of Node.js. */
  widensSpaces: boolean;
}

const NUMERIC = ["numeric", "2-digit"];
const NAMED = ["narrow", "short", "long"];
const DATE = { weekday: NAMED, era: ["short"], year: NUMERIC, month: [...NUMERIC, ...NAMED], day: NUMERIC };
const TIME = { hour: NUMERIC, minute: NUMERIC, second: NUMERIC, fractionalSecondDigits: [3] };
const CYCLE = { hour12: [true, false], hourCycle: ["h11", "h12", "h23", "h24"] };
const STYLE = { dateStyle: ["full", "long", "medium", "short"], timeStyle: ["full", "long", "medium", "short"] };
const ZONE = { timeZoneName: [...NAME_STYLES] };
const CLOCK = { ...TIME, ...ZONE, ...CYCLE, ...STYLE };

/** The key of a date's pattern that has a part of this type in place of the time. */
const ANY_TIME = "time";

const FIELDS: Record<string, (date: Date) => number> = {
  literal: () => 0,
  era: (date) => Number(date.getUTCFullYear() > 0),
  year: (date) => Math.max(date.getUTCFullYear(), 1 - date.getUTCFullYear()),
  month: (date) => date.getUTCMonth(),
  day: (date) => date.getUTCDate(),
  weekday: (date) => date.getUTCDay(),
  dayPeriod: (date) => date.getUTCHours(),
  hour: (date) => date.getUTCHours(),
  minute: (date) => date.getUTCMinutes(),
  second: (date) => date.getUTCSeconds(),
  fractionalSecond: (date) => date.getUTCMilliseconds(),
};

/** Returns the text of a part for the UTC fields of a date. */
export function render([type, form]: Part, date: Date): string {
  const value = FIELDS[type]?.(date) ?? -1;
  if (typeof form !== "number") return form[value] ?? "";
  return form === 1 ? String(value) : String(value).padStart(form, "0").slice(-form);
}

/** Returns the pattern for these options, if it was recorded. */
export function findPattern(locale: Locale, given: Options): Part[] | undefined {
  const options = { ...given };
  const hasHour = options.hour ?? options.timeStyle;
  if (!hasHour || options.hour12 !== undefined) options.hourCycle = undefined;
  if (!hasHour) options.hour12 = undefined;
  const find = (key: string) => locale.patterns[key]?.split(",").map((index) => locale.parts[Number(index)] as Part);
  const [dateKey, timeKey] = [keyOf(options, DATE), keyOf(options, CLOCK)];
  const whole = find(dateKey + timeKey);
  if (whole || options.dateStyle || options.timeStyle) return whole;
  let time = find(keyOf({}, DATE) + timeKey);
  // A zone's name without a time was recorded with the default date.
  if (time?.some(([type]) => type === "day")) time = time.filter(([type]) => type === "timeZoneName");
  return time && find(dateKey + ANY_TIME)?.flatMap((part) => (part[0] === ANY_TIME ? time : [part]));
}

/** Has one character for each option. No recorded key has the one for an unknown value. */
function keyOf(options: Options, choices: Record<string, unknown[]>): string {
  let key = "";
  for (const name in choices) {
    key += options[name] === undefined ? "-" : ("abcde"[choices[name]?.indexOf(options[name]) ?? -1] ?? "?");
  }
  return key;
}

/** Runs in Node.js. It returns nothing unless the locale has the Gregorian calendar and the digits 0 to 9. */
export function recordLocale(tag: string, namesZones: boolean): Locale | undefined {
  const { locale: name, calendar, numberingSystem } = new Intl.DateTimeFormat(tag).resolvedOptions();
  if (calendar !== "gregory" || numberingSystem !== "latn") return undefined;
  const indexes = new Map<string, number>();
  const patterns: Record<string, string> = {};
  const add = (key: string, parts: Part[] | undefined) => {
    const texts = parts?.map((part) => JSON.stringify(part));
    if (texts)
      patterns[key] = texts.map((text) => indexes.get(text) ?? indexes.set(text, indexes.size).size - 1).join();
  };
  const record = (options: Options) => add(keyOf(options, DATE) + keyOf(options, CLOCK), observe(tag, options));

  const cycles = combinations(CYCLE).filter((it) => it.hour12 === undefined || !it.hourCycle);
  const withCycles = (it: Options) => (it.hour || it.timeStyle ? cycles.map((cycle) => ({ ...it, ...cycle })) : [it]);
  const times = combinations(namesZones ? { ...TIME, ...ZONE } : TIME)
    .filter(isUsual)
    .flatMap(withCycles);
  combinations(STYLE).flatMap(withCycles).forEach(record);
  for (const date of combinations(DATE)) {
    record(date);
    // A locale joins a date with every time in the same way, but has special patterns for a weekday with a time.
    if (date.year || date.month || date.day) add(keyOf(date, DATE) + ANY_TIME, observeAroundTime(tag, date));
    else if (!date.era) for (const time of times) record({ ...date, ...time });
  }
  const widensSpaces = !new Intl.DateTimeFormat("en-US", { timeStyle: "short" }).format(0).includes("\u202f");
  const zoneNames = namesZones ? recordZoneNames(tag) : {};
  return { name, parts: [...indexes.keys()].map((text) => JSON.parse(text)), patterns, zoneNames, widensSpaces };
}

/** Leaves out times with a gap between their fields, and rare ones with a zone's name. */
function isUsual(time: Options): boolean {
  return (time.timeZoneName ? /^\w*-+$/ : /^-*\w+-*$/).test(keyOf(time, TIME));
}

function combinations(choices: Record<string, unknown[]>): Options[] {
  return Object.entries(choices).reduce<Options[]>(
    (all, [name, values]) => all.flatMap((it) => [it, ...values.map((value) => ({ ...it, [name]: value }))]),
    [{}],
  );
}

/** Derives a pattern from dates that cover every era, month, weekday and hour. It must reproduce them all. */
function observe(tag: string, options: Options): Part[] | undefined {
  const format = new Intl.DateTimeFormat(tag, { ...options, timeZone: "UTC" });
  const samples = Array.from({ length: 24 }, (_, n) => {
    const date = new Date(Date.UTC(n ? 2001 : -4, n, n + 1, n, n, n, n));
    return { date, parts: format.formatToParts(date) };
  });
  const style = options.timeZoneName ?? (options.timeStyle === "full" ? "long" : "short");
  const pattern = samples[0]?.parts.map(({ type, value }, index): Part => {
    if (type === "timeZoneName") return [type, NAME_STYLES.indexOf(style as "short")];
    if (/^(year|day|minute|second|fractionalSecond)$/.test(type)) return [type, value.length];
    const texts: string[] = [];
    for (const { date, parts } of samples) texts[FIELDS[type]?.(date) ?? 0] = parts[index]?.value ?? "";
    return [type, texts];
  });
  const fits = samples.every(({ date, parts }) =>
    parts.every(
      ({ type, value }, n) => type === "timeZoneName" || (pattern?.[n] && render(pattern[n], date) === value),
    ),
  );
  return fits ? pattern : undefined;
}

/** Derives the pattern of a date with a time, and cuts the time out. */
function observeAroundTime(tag: string, date: Options): Part[] | undefined {
  const time = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" } as const;
  const pattern = observe(tag, { ...date, ...time });
  const alone = new Intl.DateTimeFormat(tag, time).formatToParts(0);
  const start = pattern?.findIndex(([type]) => type === "hour") ?? -1;
  const isIntact = alone.every(({ type, value }, n) => {
    const part = pattern?.[start + n];
    return part?.[0] === type && (type !== "literal" || String(part[1]) === value);
  });
  return isIntact ? pattern?.toSpliced(start, alone.length, [ANY_TIME, 0]) : undefined;
}
