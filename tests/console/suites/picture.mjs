// Takes the README's pictures: the orders example under load, with a failover in the charts.
import assert from "node:assert/strict";
import { setTimeout as pause } from "node:timers/promises";
import { all, press, shows } from "../harness.mjs";

export default async function (t) {
  const payments = (await t.destination(200)).url;
  const { url, addresses, cli } = await t.dev("orders", { replicas: 3, module: process.env.ORDERS, payments });
  await cli("call", '{"restock":{"item":"tea","quantity":1000000,"price":4}}');
  const page = await t.open(url);
  await page.setViewportSize({ width: 1280, height: 860 });

  await t.test("the charts fill up", async () => {
    let [isLoading, sent] = [true, 0];
    const client = async (kind, pauseMs, request) => {
      for (let replica = 0; isLoading; await pause(pauseMs)) {
        const options = { method: "POST", body: JSON.stringify(request()) };
        await fetch(`http://${addresses[replica % 3]}/v1/${kind}`, options).then(
          (reply) => reply.text(),
          () => replica++,
        );
      }
    };
    const order = () => ({ order: { id: `${sent++}`, item: sent % 50 ? "tea" : "coffee", quantity: 1 } });
    const clients = [1, 2].flatMap(() => [
      client("call", 300, order),
      client("query", 40, () => ({ stock: { item: "tea" } })),
    ]);
    // These pauses only place the failover in the charts.
    await pause(75_000);
    const old = await all(page, ".leader h2").textContent();
    await press(page, `Kill ${old}`);
    await pause(8_000);
    await press(page, `Start ${old}`);
    await page.mouse.move(0, 0);
    await pause(39_000);
    await shows(page.locator("#health"), "Healthy");
    assert(await all(page, ".change").count());
    await t.look(page, "console");
    isLoading = false;
    await Promise.all(clients);
  });
}
