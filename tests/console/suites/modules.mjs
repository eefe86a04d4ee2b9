// The page's modules on their own, with inputs that no test service produces on demand.
import assert from "node:assert/strict";
import { field, press } from "../harness.mjs";

export default async function (t) {
  const page = await t.open((await t.dev("modules")).url);

  /** Records polls one second apart. Each has the lines of each replica, or null if it does not answer. */
  const record = (polls) =>
    page.evaluateHandle(async (polls) => {
      const traffic = new (await import("./traffic.js")).Traffic();
      polls.forEach((replicas, index) => {
        const answer = (lines, address) => ({ address, metrics: lines?.map((line) => `lockstep_${line}`) });
        traffic.record(1000 * (index + 1), replicas.map(answer), null);
      });
      return traffic;
    }, polls);

  await t.test("rates allow for missing and restarted replicas", async () => {
    const totals = [
      [100, 500],
      [110, 505],
      [120, null],
      [130, 525],
      [3, 525],
      [null, null],
    ];
    const traffic = await record(totals.map((poll) => poll.map((n) => n && [`commit_seconds_count ${n}`])));
    assert.deepEqual(await traffic.evaluate((it) => it.rates("commit_seconds_count")), [null, 15, 10, 20, 3, null]);
  });

  await t.test("quantiles come from the merged increases of the buckets", async () => {
    const buckets = (...counts) =>
      ["0.001", "0.002", "+Inf"].map((le, i) => `read_seconds_bucket{le="${le}"} ${counts[i]}`);
    const traffic = await record([
      [buckets(900, 900, 900), buckets(0, 0, 0)],
      [buckets(925, 925, 925), buckets(0, 50, 75)],
    ]);
    const quantiles = await traffic.evaluate((it) => [0.5, 0.99].map((share) => it.quantiles(["read_seconds"], share)));
    assert.deepEqual(quantiles, [
      [null, 1.5],
      [null, 2],
    ]);
  });

  await t.test("a route's calls count once, and its queries on each replica", async () => {
    const lines = (n) => ["call", "query"].map((kind) => `route_calls_total{kind="${kind}",route="a b"} ${n}`);
    const traffic = await record([
      [lines(0), lines(0)],
      [lines(4), lines(3)],
    ]);
    const calls = (isByzantine) =>
      traffic.evaluate((it, flag) => it.routes(0, flag).map((route) => route.calls), isByzantine);
    assert.deepEqual(
      [await calls(false), await calls(true)],
      [
        [4, 7],
        [4, 4],
      ],
    );
  });

  await t.test("a replica that catches up does not raise a route's rate", async () => {
    const poll = (...totals) => totals.map((n) => [`route_calls_total{kind="call",route="a"} ${n}`]);
    const traffic = await record([poll(900, 900, 0), poll(910, 910, 500)]);
    assert.equal(await traffic.evaluate((it) => it.routes(0, false)[0].rate), 10);
  });

  await t.test("a form follows references, variants, options, lists and recursion", async () => {
    const form = await page.evaluateHandle(async () => {
      const variant = (name, schema) => ({ type: "object", properties: { [name]: schema }, required: [name] });
      const properties = {
        price: { type: "number" },
        note: { type: ["string", "null"] },
        size: { enum: ["small", 2n ** 63n] },
        rush: { type: "boolean" },
        tags: { type: "array", items: { type: "integer" } },
        pay: { oneOf: [variant("card", { type: "string" }), variant("cash", { type: "integer" })] },
        parent: { anyOf: [{ $ref: "#/$defs/Link" }, { type: "null" }] },
        extra: true,
      };
      const $defs = {
        Order: { type: "object", properties, required: ["price", "size", "tags", "pay"] },
        Link: { type: "object", properties: { id: { type: "string" }, next: { $ref: "#/$defs/Link" } } },
      };
      const form = (await import("./schema.js")).schemaForm({ $ref: "#/$defs/Order" }, $defs);
      document.body.prepend(form.node);
      return form;
    });
    await field(page, "price").fill("1.10");
    await field(page, "size").selectOption({ index: 1 });
    await press(page, "Add item");
    await field(page, "Item of tags").fill("9007199254740993");
    await field(page, "Kind of pay").selectOption("cash");
    await field(page, "cash").fill("5");
    await field(page, "Kind of parent").selectOption("set");
    await field(page, "id").fill('a"b');
    await field(page, "extra").fill("[1e400]");
    assert.equal(
      await form.evaluate((it) => it.read()),
      '{"price":1.10,"size":9223372036854775808,"tags":[9007199254740993],"pay":{"cash":5},' +
        '"parent":{"id":"a\\"b"},"extra":[1e400]}',
    );
  });

  await t.test("a poll never overlaps itself, and rests while the document is hidden", async () => {
    const log = await page.evaluate(async () => {
      const { poll } = await import("./api.js");
      const log = [];
      const turn = () => new Promise((resolve) => setTimeout(resolve));
      const hide = (value) => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      };
      let finish;
      const task = () =>
        new Promise((resolve) => {
          log.push("start");
          finish = () => resolve(log.push("end"));
        });
      const again = poll(task, () => 0);
      for (const step of [
        () => {},
        again,
        () => finish(),
        () => hide(true),
        () => finish(),
        again,
        () => log.push("shown"),
        () => hide(false),
      ]) {
        step();
        await turn();
      }
      return log;
    });
    assert.deepEqual(log, ["start", "end", "start", "end", "shown", "start"]);
  });
}
