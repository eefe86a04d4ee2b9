// The overview of three replicas, through the faults that its buttons cause, and the server's checks.
import assert from "node:assert/strict";
import { once } from "node:events";
import { request } from "node:http";
import { all, go, polled, press, shows } from "../harness.mjs";

export default async function (t) {
  const service = await t.dev("kv", { replicas: 3 });
  const page = await t.open(service.url);
  const [health, banner] = [page.locator("#health"), page.locator("#banner")];
  const card = (name) => page.getByRole("article", { name });
  const leader = async (except) => {
    const heading = all(page, ".leader h2").first();
    await shows(heading, new RegExp(`^(?!${except})r\\d$`));
    return heading.textContent();
  };
  const recovered = async () => {
    await shows(all(page, ".replica .status"), ["Ready", "Ready", "Ready"]);
    await shows(health, "Healthy");
  };
  const reads = () => shows(all(page, ".legend"), /reads [1-9].*\np50 \d.*p99 \d.*slowest test read \d/);

  await t.test("the overview shows the replicas, and the tabs of their machine", async () => {
    await recovered();
    await shows(all(page, ".replica code"), service.addresses);
    await shows(all(page, ".replica dl"), /^(Lag\d+Applied\d+Uptime.+Version\d.+\n?){3}$/);
    await shows(page.locator("nav a"), ["Overview", "State"]);
    await page.getByLabel("Send test reads").check();
    await reads();
  });

  await t.test("after a kill another replica leads, and the killed one returns with Start", async () => {
    const old = await leader();
    await press(page, `Kill ${old}`);
    await shows(card(old).locator(".badge"), "killed");
    await leader(old);
    await shows(all(page, ".change text").last(), new RegExp(`^(?!${old})r\\d leads$`));
    await shows(health, "Degraded");
    await shows(all(page, ".replica h2"), ["r1", "r2", "r3"]);
    await polled(page, "traffic");
    await reads();
    await t.look(page, "overview-killed");
    // The button has kept the focus through the polls.
    assert.equal(await page.locator(":focus").getAttribute("aria-label"), `Start ${old}`);
    await page.keyboard.press("Enter");
    await recovered();
  });

  await t.test("a frozen leader is replaced, and rejoins once it resumes", async () => {
    const old = await leader();
    await press(page, `Freeze ${old}`);
    await shows(card(old).locator(".badge"), "frozen");
    await leader(old);
    await press(page, `Resume ${old}`);
    await recovered();
    await shows(all(page, ".replica .badge").filter({ hasText: "follower" }), ["follower", "follower"]);
  });

  await t.test("without a quorum every tab says why, also in a new console", async () => {
    for (const name of ["r1", "r2"]) await press(page, `Kill ${name}`);
    await shows(health, "Unavailable");
    await shows(all(page, ".findings"), /outage.*1 of 3/);
    await t.look(page, "overview-down");
    const command = all(page, ".command").first();
    await press(command, "Copy");
    await shows(page.locator("#toast"), "Copied.");
    await shows(command.locator("pre"), await page.evaluate(() => navigator.clipboard.readText()));
    await go(page, "State");
    await shows(banner, /The service is unavailable.*1 of 3/);
    await go(page, "See the findings");
    const other = await t.open((await service.console()).url);
    await shows(other.locator("#banner"), /The service is unavailable.*1 of 3/);
    await shows(all(other, ".stopped .badge"), ["unreachable", "unreachable"]);
    assert.equal(await other.getByRole("button", { name: "Kill" }).count(), 0);
    await other.close();
  });

  await t.test("a console that starts while no replica runs follows the recovery", async () => {
    await press(page, "Kill r3");
    await shows(card("r3").locator(".badge"), "killed");
    const standalone = await service.console();
    const other = await t.open(standalone.url, "state");
    await shows(other.locator("#banner"), /The service is unavailable.*replica/);
    await go(other, "See the findings");
    await t.look(other, "overview-no-replica");
    for (const name of ["r1", "r2", "r3"]) await press(page, `Start ${name}`);
    await recovered();
    await go(other, "State");
    await shows(all(other, ".list"), "No keys");
    await shows(other.locator("#banner"), "");

    await standalone.stop();
    await shows(other.locator("#banner"), /out of date.*process does not answer/);
    await shows(other.locator("#health"), "Unknown");
    await other.close();
  });

  await t.test("the server refuses a wrong token, Host or Origin", async () => {
    const status = async (url, headers) => {
      const [response] = await once(request(url, { method: "POST", headers }).end(), "response");
      return response.resume().statusCode;
    };
    const url = new URL("api/overview", service.url);
    assert.equal(await status(url, { origin: url.origin }), 200);
    assert.equal(await status(new URL(`/${"0".repeat(32)}/api/overview`, url)), 403);
    assert.equal(await status(url, { host: `console.invalid:${url.port}` }), 403);
    assert.equal(await status(url, { origin: "http://console.invalid" }), 403);
  });
}
