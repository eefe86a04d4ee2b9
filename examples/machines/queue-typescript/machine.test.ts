import assert from "node:assert/strict";
import { test } from "node:test";
import { Service } from "./lockstep/testing.ts";
import machine from "./machine.ts";

const TAKE = { take: { visibility_ms: 1000 } };

test("a job returns after its visibility timeout", () => {
  const queue = new Service(machine);
  queue.call({ enqueue: { payload: "mail" } });
  assert.deepEqual(queue.call(TAKE), { id: 1, attempt: 1, payload: "mail" });
  queue.advance(999);
  assert.equal(queue.call(TAKE), null);
  queue.advance(1);
  assert.deepEqual(queue.call(TAKE), { id: 1, attempt: 2, payload: "mail" });
  assert.throws(() => queue.call({ complete: { id: 1, attempt: 1 } }), { detail: "attempt 1 does not hold job 1" });
  assert.deepEqual(queue.call({ complete: { id: 1, attempt: 2 } }), { id: 1 });
});

test("a job is dead after three attempts", () => {
  const queue = new Service(machine);
  queue.call({ enqueue: { payload: "poison" } });
  for (let attempt = 1; attempt <= 3; attempt++) {
    queue.call(TAKE);
    queue.advance(1000);
  }
  assert.deepEqual(queue.query({ stats: {} }), { ready: 0, taken: 0, dead: 1 });
  assert.equal(queue.events.at(-1)?.topic, "dead");
});

test("a timer fails and stays set while the machine has no handler for it", () => {
  const queue = new Service({ apply: machine.apply });
  queue.call({ enqueue: { payload: "mail" } });
  queue.call(TAKE);
  assert.throws(() => queue.advance(1000), { detail: "the machine has no onTimer handler" });
  queue.upgrade(machine);
  queue.advance(5000);
  assert.deepEqual(queue.query({ stats: {} }), { ready: 1, taken: 0, dead: 0 });
});
