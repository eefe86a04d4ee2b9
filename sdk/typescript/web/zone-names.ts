/** Records what Node.js calls each time zone in a locale during the build, and finds those names in a component. */

export const NAME_STYLES = ["short", "long", "shortOffset", "longOffset"] as const;

/** Has the JSON of a {@link Naming} for each zone. Text takes less memory than objects do. */
export type ZoneNames = Record<string, string>;

/** From this time on, a zone's names depend only on its offset in minutes. It has one name for each style. */
type Naming = [sinceMs: number, names: Record<number, string[]>];

const FIRST_YEAR = 1970;
const LAST_YEAR = 2037;

/** Runs in Node.js. */
export function recordZoneNames(tag: string): ZoneNames {
  const zones = ["UTC", ...Intl.supportedValuesOf("timeZone")];
  return Object.fromEntries(zones.map((zone) => [zone, JSON.stringify(observe(tag, zone))]));
}

/** Goes back in time until an offset had another name. */
function observe(tag: string, timeZone: string): Naming {
  const formats = NAME_STYLES.map((timeZoneName) => new Intl.DateTimeFormat(tag, { timeZone, timeZoneName }));
  const offsets = new Intl.DateTimeFormat("en-US", { timeZone, timeZoneName: "longOffset" });
  const names: Naming[1] = {};
  for (let month = 12 * (LAST_YEAR - FIRST_YEAR); month >= 0; month -= 6) {
    const time = Date.UTC(FIRST_YEAR, month);
    const nameIn = (format?: Intl.DateTimeFormat) =>
      format?.formatToParts(time).find(({ type }) => type === "timeZoneName")?.value ?? "";
    const [, sign, hours = 0, minutes = 0] = /GMT(.)(\d+):(\d+)/.exec(offsets.format(time)) ?? [];
    const offset = (sign === "+" ? 1 : -1) * (60 * Number(hours) + Number(minutes));
    names[offset] ??= formats.map(nameIn);
    if (names[offset][1] !== nameIn(formats[1])) return [Date.UTC(FIRST_YEAR, month + 6), names];
  }
  return [Date.UTC(FIRST_YEAR), names];
}

/** Returns a zone's names at a time, one for each style, if they were recorded. */
export function findZoneNames(all: ZoneNames, zone: string, timeMs: number, offsetMs: number): string[] | undefined {
  const [sinceMs, names]: Naming = JSON.parse(all[zone] ?? "[0,{}]");
  return timeMs >= sinceMs ? names[offsetMs / 60_000] : undefined;
}
