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

test("a redirect leads to a refund", () => {
  const shop = shopWithOrder();
  shop.answer(1, 303);
  assertState(shop, "refunding", 10);
});

test("a declined order releases its stock", () => {
  const shop = shopWithOrder();
  shop.answer(1, 402);
  assertState(shop, "declined", 10);
  assert.deepEqual(requests(shop), []);
});

test("an order that never reached the provider expires without a refund", () => {
  const shop = shopWithOrder();
  shop.advance(60_000);
  assertState(shop, "expired", 10);
  assert.deepEqual(requests(shop), []);
});

test("a refusal after a lost response is refunded", () => {
  const shop = shopWithOrder();
  shop.loseResponse(1);
  shop.answer(1, 403);
  assertState(shop, "refunding", 10);
  assert.deepEqual(requests(shop), [["/refunds", { order: "a" }]]);
  shop.answer(2, 200);
  assertState(shop, "refunded", 10);
});

test("a refund that fails leaves the order to a person", () => {
  const shop = shopWithOrder();
  shop.fail(1, "timed out");
  shop.answer(2, 404);
  assertState(shop, "unresolved", 10);
});

test("a cancellation comes too late for a running charge", () => {
  const shop = shopWithOrder();
  shop.beginAttempt(1);
  shop.call({ cancel: { id: "a" } });
  shop.advance(1_000);
  shop.answer(1, 201);
  assertState(shop, "paid", 8);
});

test("another customer can neither see the order nor restock", () => {
  const shop = shopWithOrder();
  shop.caller = { name: "bob", role: "write" };
  assert.throws(() => shop.query({ status: { id: "a" } }), { detail: "order a does not exist" });
  assert.throws(() => shop.call({ restock: { item: "tea", quantity: 1, price: 0 } }), /only an admin/);
});
