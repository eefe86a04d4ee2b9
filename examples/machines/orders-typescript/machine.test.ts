import assert from "node:assert/strict";
import { test } from "node:test";
import { Service } from "./lockstep/testing.ts";
import machine from "./machine.ts";

const ORDER = { id: "a", customer: "ann", item: "tea", quantity: 2, amount: 6 };

/** Returns a shop in which Ann has ordered two of ten units. Her charge is message 1. */
function shopWithOrder(): Service {
  const shop = new Service(machine, { destinations: ["payments"] });
  shop.call({ restock: { item: "tea", quantity: 10, price: 3 } });
  shop.caller = { name: "ann", role: "write" };
  shop.call({ order: { id: "a", item: "tea", quantity: 2 } });
  return shop;
}

const requests = (shop: Service) => shop.messages().map((message) => [message.path, message.json()]);

function assertState(shop: Service, status: string, available: number): void {
  assert.deepEqual(shop.query({ status: { id: "a" } }), { ...ORDER, status });
  assert.deepEqual(shop.query({ stock: { item: "tea" } }), { available, price: 3 });
}

test("a paid order keeps its stock", () => {
  const shop = shopWithOrder();
  assert.deepEqual(requests(shop), [["/charges", { order: "a", amount: 6 }]]);
  shop.answer(1, 201);
  shop.advance(60_000);
  assertState(shop, "paid", 8);
});

test("a declined order releases its stock", () => {
  const shop = shopWithOrder();
  shop.answer(1, 402);
  assertState(shop, "declined", 10);
  assert.deepEqual(requests(shop), []);
});

test("a charge that succeeds too late is refunded", () => {
  const shop = shopWithOrder();
  shop.advance(60_000);
  shop.answer(1, 201);
  assertState(shop, "expired", 10);
  assert.deepEqual(requests(shop), [["/refunds", { order: "a" }]]);
});

test("a charge with an unknown outcome is refunded", () => {
  const shop = shopWithOrder();
  shop.fail(1, "timed out");
  assertState(shop, "expired", 10);
  assert.deepEqual(requests(shop), [["/refunds", { order: "a" }]]);
});

test("another customer can neither see the order nor restock", () => {
  const shop = shopWithOrder();
  shop.caller = { name: "bob", role: "write" };
  assert.throws(() => shop.query({ status: { id: "a" } }), { detail: "order a does not exist" });
  assert.throws(() => shop.call({ restock: { item: "tea", quantity: 1, price: 0 } }), /only an admin/);
});
