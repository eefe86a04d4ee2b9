// Starts services, consoles and browser pages for the suites, and counts their tests. Every test also fails if a page
// has logged an error, violated its Content Security Policy, or sent a request outside its console.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { join } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { promisify } from "node:util";

const { chromium } = createRequire(import.meta.url)("playwright-core");
const { LOCKSTEP, CHROMIUM, WORK, PORT = 19000 } = process.env;
const TIMEOUT_MS = Number(process.env.TIMEOUT_MS ?? 90_000);
/** The environment without the user's endpoints and credentials. */
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("LOCKSTEP_")));

/** Repeats a check until it no longer throws. */
export async function eventually(check) {
  for (const deadline = Date.now() + TIMEOUT_MS; ; await pause(50)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

/** Waits until the texts of the matching elements are equal to a list, or together match a pattern. */
export const shows = (locator, expected) =>
  eventually(async () => {
    const texts = await locator.allTextContents();
    if (expected instanceof RegExp) assert.match(texts.join("\n"), expected);
    else assert.deepEqual(texts, [expected].flat());
  });

/** Selects among the elements of the visible tab. */
export const all = (page, selector) => page.locator(`main > :not([hidden]) ${selector}`);
export const column = (page, number) => all(page, `td:nth-child(${number})`);
export const field = (page, name) => page.getByLabel(name, { exact: true }).filter({ visible: true });
export const press = (scope, name) => scope.getByRole("button", { name, exact: true }).click();
export const agree = (page, action) => press(page.getByRole("dialog"), action);
export const go = (page, tab) => page.getByRole("link", { name: tab, exact: true }).click();

/** Waits until the page has got and shown another reply to a call. A poll starts only after the one before it. */
export async function polled(page, name) {
  for (const _ of [1, 2]) await page.waitForRequest((request) => request.url().endsWith(`/api/${name}`));
}

export class Harness {
  passed = 0;
  failed = 0;
  #port = Number(PORT);
  #cleanups = [];
  #complaints = [];
  #suite = "";

  static async start(screenshots) {
    // Playwright turns the background networking off, and the rule leaves no other host to reach.
    const args = ["--disable-background-networking", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
    return Object.assign(new Harness(), {
      screenshots,
      browser: await chromium.launch({ executablePath: CHROMIUM, args }),
    });
  }

  stop() {
    return this.browser.close();
  }

  /** The tests of a suite build on each other, so the first failure ends it. */
  async suite(name, body) {
    this.#suite = name;
    try {
      await body(this);
    } catch (error) {
      this.failed++;
      console.log(`FAILED ${name}: ${error.stack}`);
      for (const page of this.browser.contexts().flatMap((context) => context.pages())) {
        console.log(`The page shows:\n${(await page.locator("body").innerText().catch(String)).slice(0, 2000)}`);
      }
    }
    for (const cleanup of this.#cleanups.splice(0).reverse()) await cleanup();
    if (this.#complaints.length) console.log(this.#complaints.splice(0).join("\n"));
  }

  async test(name, body) {
    const began = Date.now();
    try {
      await body();
      assert.deepEqual(this.#complaints, []);
    } catch (error) {
      error.stack = `${name}\n${error.stack}`;
      throw error;
    }
    this.passed++;
    console.log(`ok ${this.#suite}: ${name} (${((Date.now() - began) / 1000).toFixed(1)} s)`);
  }

  ports(count) {
    this.#port += count;
    return this.#port - count;
  }

  /** Runs the program until the suite ends, and returns the console's address once it has printed it. */
  async #serve(args, cwd) {
    const child = spawn(LOCKSTEP, args, { cwd, env, stdio: ["ignore", "pipe", "pipe"] });
    const exited = once(child, "exit");
    const stop = () => {
      child.kill();
      return exited;
    };
    this.#cleanups.push(stop);
    let output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => (output += data));
    const address = () => /http:\/\/127\.0\.0\.1:\d+\/[\da-f]{32}\//.exec(output)?.[0];
    await eventually(() => assert(address() || child.exitCode !== null, output));
    assert(address(), output);
    return { url: address(), stop };
  }

  /** Starts `lockstep dev` with a built-in machine, or with a module whose destination `payments` has a given URL. */
  async dev(name, { replicas = 1, faultModel = "Crash", builtin = "KeyValue", module, payments } = {}) {
    const [cwd, base] = [mkdtempSync(join(WORK, name)), this.ports(10 * replicas)];
    const sha256 = module && createHash("sha256").update(readFileSync(module)).digest("hex");
    const stateMachine = module
      ? { wasm: { sha256, destinations: [{ name: "payments", url: payments }] } }
      : { builtin };
    const spec = { replicas, faultModel, stateMachine, storage: { size: "1Gi" } };
    const resource = { apiVersion: "lockstep.dev/v1alpha1", kind: "ReplicatedService", metadata: { name }, spec };
    writeFileSync(join(cwd, "service.json"), JSON.stringify(resource));
    const args = ["dev", "service.json", "--port-base", base, "--console-port", base + 5];
    const served = await this.#serve(module ? [...args, "--module", module] : args, cwd);
    const addresses = Array.from({ length: replicas }, (_, index) => `127.0.0.1:${base + 10 * index}`);
    const endpoints = ["--endpoints", addresses.join()];
    return {
      ...served,
      addresses,
      /** Runs a command against the service, and returns its output. */
      cli: async (...args) => (await promisify(execFile)(LOCKSTEP, [...args, ...endpoints], { cwd, env })).stdout,
      /** Starts `lockstep console`. Outside the service's directory, it finds no credentials. */
      console: ({ isAdmin = true } = {}) =>
        this.#serve(["console", "--port", this.ports(1), ...endpoints], isAdmin ? cwd : WORK),
    };
  }

  /** Starts a destination that answers with the status in its field `status`, and records the bodies. */
  async destination(status) {
    const port = this.ports(1);
    const mock = { url: `http://127.0.0.1:${port}`, status, bodies: [] };
    const server = createServer(async (request, response) => {
      mock.bodies.push(Buffer.concat(await request.toArray().catch(() => [])).toString());
      response.writeHead(mock.status).end("{}");
    });
    await once(server.listen(port, "127.0.0.1"), "listening");
    this.#cleanups.push(() => server.close().closeAllConnections());
    return mock;
  }

  async open(url, tab = "overview") {
    const permissions = ["clipboard-read", "clipboard-write"];
    const context = await this.browser.newContext({ viewport: { width: 1280, height: 800 }, permissions });
    this.#cleanups.push(() => context.close());
    context.setDefaultTimeout(TIMEOUT_MS);
    context.on("request", (request) => request.url().startsWith(url) || this.#complaints.push(request.url()));
    const page = await context.newPage();
    page.on("pageerror", (error) => this.#complaints.push(error.stack));
    page.on("console", (message) => {
      // Chromium logs each call that fails, and the tests make some fail.
      const isCall = message.location().url.startsWith(`${url}api/`);
      if (["error", "warning"].includes(message.type()) && !isCall) this.#complaints.push(message.text());
    });
    await page.addInitScript(() =>
      addEventListener("securitypolicyviolation", (it) => console.error(it.violatedDirective)),
    );
    await page.goto(`${url}#/${tab}`);
    return page;
  }

  /** Checks that the page fits a narrow window, and saves its screenshots if they were asked for. */
  async look(page, name) {
    const save = (suffix) =>
      this.screenshots && page.screenshot({ path: join(this.screenshots, `${name}${suffix}.png`), fullPage: true });
    const wide = page.viewportSize();
    await save("");
    await page.emulateMedia({ colorScheme: "dark" });
    await save("-dark");
    await page.emulateMedia({ colorScheme: "light" });
    await page.setViewportSize({ width: 400, height: 800 });
    await save("-narrow");
    assert((await page.evaluate(() => document.documentElement.scrollWidth)) <= 400, `${name} is too wide`);
    await page.setViewportSize(wide);
  }
}
