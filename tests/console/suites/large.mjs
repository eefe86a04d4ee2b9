// A state that takes long to fill, so only `make test-long` runs this suite.
import { column, field, go, press, shows } from "../harness.mjs";

export default async function (t) {
  const { url, cli } = await t.dev("large", {
    module: process.env.CONFORMANCE,
    payments: (await t.destination(200)).url,
  });
  const run = (...ops) => cli("call", JSON.stringify({ run: { ops } }));
  const page = await t.open(url, "events");

  await t.test("a million keys are paged", async () => {
    for (let part = 100; part < 200; part++) await run(`fill many/${part}/ 10000`);
    const keys = Array.from({ length: 10_000 }, (_, index) => `many/100/${index}`).sort();
    await go(page, "State");
    await field(page, "Key prefix").fill("many/");
    await shows(column(page, 1), keys.slice(0, 100));
    await press(page, "Next");
    await shows(column(page, 1), keys.slice(100, 200));
    await field(page, "Key prefix").fill("many/199/9999");
    await shows(column(page, 1), "many/199/9999");
  });
}
