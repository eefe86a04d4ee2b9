// Chromium repeats a POST by itself when a reused connection breaks. The client must not trust the second answer alone.
import assert from "node:assert/strict";
import { serveFiles } from "./servers.mjs";

export default async function resend(harness) {
  const error = (code) => JSON.stringify({ code, message: "m", may_have_executed: false });
  const attempts = [];
  const library = `${process.env.WORK}/page/node_modules/lockstep-client/dist`;
  const url = await serveFiles(harness.ports(1), library, (request, response) => {
    if (request.url !== "/v1/call") return response.writeHead(200, { "Content-Type": "text/html" }).end();
    attempts.push(request.headers["lockstep-deadline"]);
    if (attempts.length === 1) return request.socket.destroy();
    response.writeHead(attempts.length === 2 ? 503 : 403).end(error(attempts.length === 2 ? "no_leader" : "denied"));
  });

  await harness.test("a refusal after the browser's own repetition leaves the outcome unknown", async () => {
    const page = await harness.browser.newPage();
    await page.goto(url);
    const outcome = await page.evaluate(async () => {
      const { Client } = await import("/browser.js");
      return new Client(location.origin).call("r").catch((error) => error.name);
    });
    assert.equal(attempts[0], attempts[1], "the browser has not repeated the first attempt");
    assert.equal(outcome, "UnknownOutcomeError");
  });
}
