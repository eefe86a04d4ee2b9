import assert from "node:assert/strict";
import { test } from "node:test";
import { Service } from "./lockstep/testing.ts";
import machine from "./machine.ts";

test("a transfer moves money", () => {
  const bank = new Service(machine);
  assert.deepEqual(bank.call({ transfer: { from: "a", to: "b", amount: 5 } }), { from: 95, to: 105 });
  assert.equal(bank.events[0]?.topic, "transfer");
});

test("a failed transfer changes nothing", () => {
  const bank = new Service(machine);
  const request = { transfer: { from: "a", to: "nobody", amount: 5 } };
  assert.throws(() => bank.call(request), { code: "rejected", detail: "account nobody does not exist" });
  assert.deepEqual(bank.query({ total: {} }), { total: 200 });
});
