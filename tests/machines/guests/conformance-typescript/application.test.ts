/** What the scenarios cannot show of messages, backfills and descriptions. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { dispatch, type Machine, type Request, route, t } from "./lockstep/index.ts";
import { Service } from "./lockstep/testing.ts";
import machine from "./machine.ts";

const start = (handlers: Machine) => new Service(handlers, { destinations: ["mail"] });
const sending = (request: unknown) => start({ migrate: (context) => context.send("mail", request as Request) });

test("a malformed request fails with its cause", () => {
  assert.throws(() => sending("/path"), /must be an object/);
  assert.throws(() => sending({ orderkey: "a" }), /no option orderkey/);
  assert.throws(() => sending({ body: "", json: null }), /both body and json/);
  assert.throws(() => sending({ headers: { count: 1 } }), /header count must be a string/);
  assert.throws(() => sending({ json: [Number.NaN] }), /json\[0\] is NaN/);
  assert.throws(() => sending({ deadlineMs: "soon" }), /deadlineMs is soon/);
  assert.throws(() => start({ migrate: (context) => context.cancelMessage(-1) }), /-1 is not the id of a message/);
});

test("json keeps a given content type", () => {
  const [message] = sending({ json: null, headers: new Map([["content-TYPE", "a/b"]]) }).messages();
  assert.deepEqual([message?.headers, message?.json()], [{ "content-type": "a/b" }, null]);
});

test("a machine cannot catch the refusal of a message", () => {
  assert.throws(() => start({ migrate: (context) => assert.throws(() => context.send("x")) }), /unknown destination/);
});

test("an answer waits for code that handles it, and is handled once", () => {
  const service = sending({});
  assert.throws(() => service.answer(1, 0), /the status must be/);
  assert.throws(() => service.answer(1, 200, { json: [1] }), /no onAnswer handler/);
  assert.throws(() => service.answer(1, 200), /message 1 is not ready/);
  service.upgrade({ onAnswer: (context, answer) => context.log(answer.text()) });
  for (const delay of [1, 600_000]) {
    service.advance(delay);
    assert.deepEqual(service.logs, ["[1]"]);
  }
});

test("a request can run between two keys of a backfill", async () => {
  const service = start(machine);
  const run = (...ops: string[]) => service.call({ run: { ops } });
  await run("put n1 a", "put n2 b", "backfill mark n");
  await service.stepBackfill("mark");
  assert.deepEqual(await run("get n1", "get n2", "put n2 c"), ["a!", "b"]);
  await service.advance(1);
  assert.deepEqual([await run("get n1", "get n2"), service.backfills()], [["a!", "c!"], []]);
});

test("an answer may have fields that its type lacks", () => {
  const service = sending({});
  service.upgrade({ onAnswer: (context, answer) => context.log(answer.json<{ id: string }>().id) });
  service.answer(1, 200, { json: { id: "a", added: [1] } });
  assert.deepEqual(service.logs, ["a"]);
});

test("the schema of an integer has the bounds that its route enforces", () => {
  const service = start({ apply: dispatch({ echo: route({ n: t.integer }, (_, { n }) => n) }) });
  const maximum = 2 ** 53 - 1;
  const properties = { n: { type: "integer", format: "int64", minimum: -maximum, maximum } };
  const request = { type: "object", properties, required: ["n"], additionalProperties: false };
  assert.deepEqual(service.describe(), { calls: { echo: { request } } });
  for (const sign of [1, -1]) {
    assert.equal(service.call({ echo: { n: sign * maximum } }), sign * maximum);
    assert.throws(() => service.call({ echo: { n: sign * (maximum + 1) } }), /must be an integer/);
  }
});

test("routes describe their types", () => {
  const fields = {
    size: t.oneOf("s", "m"),
    note: t.annotated(t.optional(t.string), { description: "Free text." }),
    own: (value: unknown) => value,
  };
  const typed = route(fields, () => [true], { description: "Does it.", reply: t.array(t.boolean) });
  const service = start({ apply: dispatch({ typed, raw: () => 1 }), query: () => "" });
  const properties = {
    size: { type: "string", enum: ["s", "m"] },
    note: { anyOf: [{ type: "string" }, { type: "null" }], description: "Free text." },
    own: {},
  };
  const request = { type: "object", properties, required: ["size"], additionalProperties: false };
  const reply = { type: "array", items: { type: "boolean" } };
  assert.deepEqual(service.describe(), { calls: { typed: { description: "Does it.", request, reply }, raw: {} } });
  assert.throws(() => service.call({ typed: { size: "l" } }), /typed\.size must be one of: s, m/);

  route({}, async () => 1, { reply: t.integer });
  route({}, () => ({ size: "s" }), { reply: t.object({ size: fields.size }) });
  route({}, () => 1, { description: "Has no declared reply." });
  // @ts-expect-error The reply lacks a field.
  route({}, () => ({}), { reply: t.object({ size: t.string }) });
});
