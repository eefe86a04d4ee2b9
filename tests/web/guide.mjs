// Runs the notebook of docs/guides/web.md, whose machine and page the script `run` has taken from there.
import { join } from "node:path";
import { press, shows } from "../console/harness.mjs";
import { dev, run, serveFiles } from "./servers.mjs";

export default async function guide(harness) {
  const { LOCKSTEP, WORK } = process.env;
  const cwd = join(WORK, "notes");
  await dev(["service.yaml"], cwd);
  const url = await serveFiles(8000, join(cwd, "page"));

  async function open(user) {
    const token = (await run(LOCKSTEP, ["token", user], cwd)).trim();
    const page = await harness.browser.newPage();
    page.on("dialog", (dialog) => dialog.accept(token));
    await page.goto(`${url}/index.html`);
    return page;
  }
  async function write(page, title) {
    await page.locator("#title").fill(title);
    await press(page, "Save");
  }

  await harness.test("a note appears in each window of its owner, and in no other", async () => {
    const [ada, again, bob] = [await open("ada"), await open("ada"), await open("bob")];
    await write(ada, " ");
    await shows(ada.locator("#problem"), "a note needs a title");
    await write(ada, "Buy tea");
    await shows(again.locator("li"), ["Buy tea"]);
    await write(again, "<b>Brew it</b>");
    await shows(ada.locator("li"), ["<b>Brew it</b>", "Buy tea"]);
    await write(bob, "Mine");
    await shows(bob.locator("li"), ["Mine"]);
  });
}
