// The forms and the outbox of the orders example.
import assert from "node:assert/strict";
import { agree, all, column, eventually, field, go, polled, press, shows } from "../harness.mjs";

export default async function (t) {
  const payments = await t.destination(503);
  const service = await t.dev("orders", { module: process.env.ORDERS, payments: payments.url });
  const page = await t.open(service.url, "routes");
  const [outcome, reply] = [all(page, ".reply .badge"), all(page, ".reply pre")];
  const send = async (route, values, kind = "call") => {
    await press(page, route);
    for (const [name, value] of Object.entries(values)) await field(page, name).fill(value);
    await press(page, `Send ${kind}`);
  };
  const status = async (id) => JSON.parse(await service.cli("query", JSON.stringify({ status: { id } }))).status;
  const messages = all(page, ".split tbody tr");

  await t.test("a form sends a call, and an idempotency key replays it", async () => {
    // The table of routes counts from the first answer on.
    await polled(page, "traffic");
    await send("restock", { item: "tea", quantity: "100", price: "4", "Idempotency key": "once" });
    await shows(outcome, "ok");
    await press(page, "Send call");
    await shows(outcome, ["replayed", "ok"]);
    await shows(reply, '{\n  "available": 100,\n  "price": 4\n}');
    await t.look(page, "routes");
    await send("stock", { item: "tea" }, "query");
    await shows(reply, /"available": 100/);
  });

  await t.test("a failure shows its detail, and JSON mode starts from the form", async () => {
    await send("order", { id: "a", item: "tea", quantity: "101" });
    await shows(reply, "not enough stock of tea");
    await page.getByRole("switch", { name: "JSON" }).check();
    const json = field(page, "Request as JSON");
    assert.equal(await json.inputValue(), '{\n  "id": "a",\n  "item": "tea",\n  "quantity": 101\n}');
    await t.look(page, "routes-failure");
    await json.fill("{");
    assert.equal(await json.evaluate((node) => node.validationMessage), "This is not valid JSON.");
    await json.fill('{"id":"a","item":"tea","quantity":2}');
    await press(page, "Send call");
    await shows(reply, /"amount": 8/);
    for (const id of ["b", "c"]) {
      await send("Raw call", { Request: JSON.stringify({ order: { id, item: "tea", quantity: 1 } }) });
      await shows(reply, new RegExp(`"id": "${id}"`));
    }
  });

  await t.test("the overview counts the calls and failures of each route", async () => {
    await go(page, "Overview");
    const order = all(page, "tr").filter({ hasText: "order" });
    await shows(order.locator("td:nth-child(n+4):nth-child(-n+5)"), ["4", "1"]);
    await shows(all(page, ".about"), /Code version1Module/);
  });

  await t.test("the outbox shows its messages, and pauses", async () => {
    await go(page, "Outbox");
    await shows(messages, /^(\d+readyPOST \/charges.*\n?){3}$/);
    await messages.first().getByRole("button").first().click();
    await shows(all(page, ".detail pre"), /"order": "a"/);
    // This attempt makes the later cancellation uncertain.
    await eventually(async () => assert(payments.bodies.some((body) => body.includes('"order":"b"'))));
    await press(page, "Pause delivery");
    await agree(page, "Pause delivery");
    await shows(all(page, ".bar .badge"), "paused");
    assert.equal(JSON.parse(await service.cli("outbox", "status", "-o", "json")).paused, true);
    await t.look(page, "outbox");
  });

  await t.test("a message is discarded, cancelled or retried", async () => {
    await press(messages.first(), "Discard");
    await agree(page, "Discard message");
    await shows(messages, /^(\d+readyPOST \/charges.*\n?){2}$/);
    await press(messages.first(), "Cancel");
    await agree(page, "Cancel message");
    await shows(messages, /^.*charges.*\n.*refunds.*$/);
    assert.deepEqual([await status("a"), await status("b")], ["pending", "refunding"]);
    await press(messages.first(), "Retry");
    await shows(page.locator("#toast"), /Retried message/);
    payments.status = 200;
    await press(page, "Resume delivery");
    await shows(all(page, ".split .list"), "No messages are waiting");
    await eventually(async () => assert.equal(await status("c"), "paid"));
  });

  await t.test("without admin rights some tabs show the refusal, and the others work", async () => {
    const guest = await t.open((await service.console({ isAdmin: false })).url, "state");
    await shows(guest.locator(".notice"), /admin token/);
    await t.look(guest, "state-refused");
    await go(guest, "Events");
    await shows(column(guest, 3), /"id":"c","status":"paid"/);
    await shows(guest.locator(".notice"), []);
    await t.look(guest, "events");
  });
}
