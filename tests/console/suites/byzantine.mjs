// The console of a Byzantine service.
import assert from "node:assert/strict";
import { agree, all, field, go, polled, press, shows } from "../harness.mjs";

export default async function (t) {
  const service = await t.dev("ledger", { replicas: 4, faultModel: "Byzantine" });
  const page = await t.open(service.url, "state");

  await t.test("a key is written with the admin's key", async () => {
    await press(page, "New key");
    await field(page, "Key").fill("balance");
    await field(page, "Value").fill("100");
    await press(page, "Save");
    await agree(page, "Create key");
    await shows(all(page, "td"), ["balance", "100", "3 B"]);
    assert.equal(await service.cli("kv", "get", "balance"), "100\n");
  });

  await t.test("the overview makes no read that costs a block", async () => {
    await go(page, "Overview");
    await shows(all(page, ".about"), /Fault modelByzantine/);
    const calls = new Set();
    page.on("request", (request) => calls.add(request.url().split("/api/")[1]));
    await polled(page, "traffic");
    await polled(page, "overview");
    assert.deepEqual([...calls].sort(), ["overview", "traffic"]);
  });

  await t.test("requests are charted through the loss of the leader", async () => {
    await page.getByLabel("Send test reads").check();
    await shows(all(page, ".legend"), /requests [1-9]/);
    const old = await all(page, ".leader h2").textContent();
    await press(page, `Kill ${old}`);
    await shows(all(page, ".leader h2"), new RegExp(`^(?!${old})r\\d$`));
    await shows(page.locator("#health"), "Degraded");
    await polled(page, "traffic");
    await shows(all(page, ".legend"), /requests [1-9]/);
    await t.look(page, "overview-byzantine");
  });
}
