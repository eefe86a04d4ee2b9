/** Uses popular libraries, with one query for each. The dates avoid rules that differ between versions of the zones. */

import { Ajv } from "ajv";
import { addBusinessDays, addMonths, format, formatDistanceToNow, parseISO } from "date-fns";
import dayjs from "dayjs";
import timezone from "dayjs/plugin/timezone.js";
import utc from "dayjs/plugin/utc.js";
import { Decimal } from "decimal.js";
import { enablePatches, produceWithPatches } from "immer";
import _ from "lodash";
import { DateTime, Duration, Interval } from "luxon";
import { customAlphabet, nanoid } from "nanoid";
import semver from "semver";
import { v4, v5, v7, version } from "uuid";
import YAML from "yaml";
import { z } from "zod";
import { dispatch, type Machine } from "./lockstep/index.ts";

dayjs.extend(utc);
dayjs.extend(timezone);
enablePatches();

const validate = new Ajv({ allErrors: true }).compile({
  type: "object",
  properties: { id: { type: "integer", minimum: 1 }, tags: { type: "array", uniqueItems: true } },
  required: ["id"],
});
const Hook = z.object({ url: z.url(), address: z.ipv6(), mail: z.email(), key: z.base64(), at: z.coerce.date() });
const NOON = "2021-03-13T17:00:00Z";
const inNewYork = () => DateTime.fromISO(NOON, { zone: "America/New_York" });

export const LIBRARIES: Record<string, () => unknown> = {
  ajv: () => [validate({ id: 1 }), validate({ id: 0, tags: [{}, {}] }), validate.errors],
  "date-fns"() {
    const date = parseISO("2024-01-31T23:30:00-02:00");
    return [format(addMonths(date, 1), "PPPPpp 'week' II"), addBusinessDays(date, 10), formatDistanceToNow(date)];
  },
  dayjs: () => [
    dayjs().add(1, "month").format(),
    dayjs(NOON).tz("Asia/Tokyo").format(),
    dayjs.tz("2021-07-01 12:00", "Europe/Berlin"),
  ],
  "decimal.js": () => [new Decimal("0.1").plus("0.2"), new Decimal(2).sqrt(), new Decimal("1.05").pow(30).toFixed(2)],
  immer: () => produceWithPatches({ items: [{ count: 1 }] }, ({ items }) => void items.unshift({ count: 2 })),
  lodash: () => [
    _.groupBy([1.2, 2.1, 1.7], Math.floor),
    _.merge({ a: [{ b: 1 }] }, { a: [{ c: 2 }] }),
    _.isEqual(_.cloneDeep(new Map([[1, new Date()]])), new Map([[1, new Date()]])),
    _(["Déjà vu", "fooBar"]).map(_.kebabCase).sortBy("length").value(),
    _.template("Hello <%- name %>")({ name: "<Zoë>" }),
  ],
  luxon: () => [
    DateTime.now().setZone("Asia/Tokyo"),
    inNewYork().plus({ days: 1 }),
    Interval.after(inNewYork(), Duration.fromISO("P1D")).length("hours"),
    DateTime.fromISO("2021-10-03T02:15", { zone: "Australia/Lord_Howe" }),
    DateTime.now().setZone("Mars/Olympus").invalidReason,
  ],
  "luxon formats": () => [
    inNewYork().toFormat("cccc, d LLL yyyy HH:mm ZZZZ"),
    inNewYork().toLocaleString(DateTime.DATETIME_HUGE),
    inNewYork().setLocale("fr").toLocaleString(DateTime.DATE_FULL),
    DateTime.fromFormat("25 May 1982", "d LLLL yyyy", { zone: "Europe/Paris" }),
  ],
  // The two hosts have different seeds, so only the form of a random value can be equal.
  nanoid: () => [/^[\w-]{21}$/.test(nanoid()), new Set([nanoid(), nanoid()]).size, customAlphabet("abc", 9)().length],
  semver: () => [semver.maxSatisfying(["1.2.3", "1.10.0", "2.0.0-rc.1"], "^1.2"), semver.inc("1.2.3", "preminor")],
  uuid: () => [version(v4()), new Set([v4(), v4()]).size, v5("é", v5.URL), v7({}).slice(0, 15)],
  yaml: () => [YAML.parse("a: &x [1, 0x10, no]\nb: *x\nc: |\n  é\n"), YAML.stringify({ a: ["1", null] })],
  zod: () => [
    Hook.parse({
      url: "https://example.com/hook",
      address: "2001:db8::1",
      mail: "a@example.com",
      key: "6Q==",
      at: NOON,
    }),
    Hook.safeParse({ url: "hook", address: "1::2::3", mail: "a", key: "6", at: "never" }).error?.issues,
  ],
};

export default { query: dispatch(LIBRARIES) } satisfies Machine;
