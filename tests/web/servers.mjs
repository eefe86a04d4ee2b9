// Starts the service, nginx, the OpenID provider and the payment provider. They all run until `stopAll`.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { createHash, generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import https from "node:https";
import { createRequire } from "node:module";
import { extname, join } from "node:path";
import { text } from "node:stream/consumers";
import { promisify } from "node:util";
import { eventually } from "../console/harness.mjs";

const { default: Provider } = await import(createRequire(import.meta.url).resolve("oidc-provider"));
const { BOOKING, LOCKSTEP, NGINX_PROGRAM, WORK } = process.env;
/** The environment without the user's endpoints and credentials. */
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("LOCKSTEP_")));
/** Tokens expire several times in each suite. */
const TOKEN_LIFE_S = 15;
export const AUDIENCE = "booking";

const stops = [];

export async function stopAll(options) {
  for (const stop of stops.splice(0).reverse()) await stop(options);
}

/** Runs a command to its end, and returns its output. */
export async function run(program, args, cwd = WORK) {
  const done = promisify(execFile)(program, args, { cwd, env });
  return (await done.catch((error) => assert.fail(error.message + error.stdout))).stdout;
}

function start(program, args, cwd) {
  const child = Object.assign(spawn(program, args, { cwd, env, stdio: ["ignore", "pipe", "pipe"] }), { output: "" });
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => (child.output += data));
  const exited = once(child, "exit");
  stops.push(async ({ showOutput }) => {
    if (showOutput) console.log(`${program} has printed:\n${child.output.slice(-4000)}`);
    child.kill();
    await exited;
  });
  return child;
}

/** Serves HTTP on loopback, and returns the URL. */
async function serve(port, handler) {
  const server = createServer(handler).listen(port, "127.0.0.1");
  await once(server, "listening");
  stops.push(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${port}`;
}

/** Serves the pages and scripts of a directory, and passes other requests to `otherwise`. */
export function serveFiles(port, directory, otherwise = (_, response) => response.writeHead(404).end()) {
  return serve(port, (request, response) => {
    const type = { ".html": "text/html", ".js": "text/javascript" }[extname(request.url)];
    if (!type) return otherwise(request, response);
    response.writeHead(200, { "Content-Type": type }).end(readFileSync(join(directory, request.url)));
  });
}

/** Starts an OpenID provider that accepts any name and password. It counts the renewals of tokens. */
export async function identityProvider(port, page) {
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const grants = ["authorization_code", "refresh_token"];
  const provider = new Provider(`http://127.0.0.1:${port}`, {
    clients: [{ client_id: "page", token_endpoint_auth_method: "none", redirect_uris: [page], grant_types: grants }],
    jwks: { keys: [privateKey.export({ format: "jwk" })] },
    cookies: { keys: [randomUUID()] },
    ttl: {
      AccessToken: TOKEN_LIFE_S,
      Grant: 3600,
      IdToken: 3600,
      Interaction: 3600,
      RefreshToken: 3600,
      Session: 3600,
    },
    findAccount: (_, accountId) => ({ accountId, claims: () => ({ sub: accountId }) }),
    clientBasedCORS: () => true,
    issueRefreshToken: () => true,
    // A test may renew a token at the same time as its page.
    rotateRefreshToken: false,
    features: {
      resourceIndicators: {
        defaultResource: () => page,
        useGrantedResource: () => true,
        getResourceServerInfo: () => ({ audience: AUDIENCE, scope: "", accessTokenFormat: "jwt" }),
      },
    },
  });
  const result = { url: await serve(port, provider.callback()), renewals: 0 };
  provider.on("grant.success", ({ oidc }) => oidc.params.grant_type === "refresh_token" && result.renewals++);
  return result;
}

/** Starts a destination that accepts every request, and records one for each idempotency key. */
export async function paymentProvider(port) {
  const requests = new Map();
  const url = await serve(port, async (request, response) => {
    requests.set(request.headers["idempotency-key"], `${request.url} ${await text(request)}`);
    response.writeHead(202).end("{}");
  });
  return { url, requests: () => [...requests.values()] };
}

/** Starts `lockstep dev`, and returns its process once it is ready. */
export async function dev(args, cwd) {
  const child = start(LOCKSTEP, ["dev", ...args], cwd);
  await eventually(() => assert(child.output.includes("ready after") || child.exitCode !== null, child.output));
  assert.equal(child.exitCode, null, child.output);
  return child;
}

/** Starts `lockstep dev` with the example, on the ports from `base`. */
export async function service(base, { faultModel, replicas, payments }, options) {
  const cwd = mkdtempSync(join(WORK, "service"));
  const sha256 = createHash("sha256").update(readFileSync(BOOKING)).digest("hex");
  const stateMachine = { wasm: { sha256, destinations: [{ name: "payments", url: payments }] } };
  const spec = { replicas, faultModel, stateMachine, storage: { size: "1Gi" } };
  const kind = { apiVersion: "lockstep.dev/v1alpha1", kind: "ReplicatedService" };
  writeFileSync(join(cwd, "service.json"), JSON.stringify({ ...kind, metadata: { name: "booking" }, spec }));
  const { pid: parent } = await dev(["service.json", "--module", BOOKING, "--port-base", base, ...options], cwd);
  const ports = Array.from({ length: replicas }, (_, index) => base + 10 * index);
  const endpoints = ["--endpoints", ports.map((port) => `127.0.0.1:${port}`).join()];
  const cli = (...args) => run(LOCKSTEP, [...args, ...endpoints], cwd);
  const statusOf = async (port) => ({ port, ...(await (await fetch(`http://127.0.0.1:${port}/v1/status`)).json()) });
  return {
    /** The web port of each replica, or that of the gateway. */
    webPorts: faultModel === "Crash" ? ports.map((port) => port + 4) : [base + 3],
    call: (route, body) => cli("call", JSON.stringify({ [route]: body })),
    /** Returns a function that checks that another replica leads. */
    async killLeader() {
      const statuses = await Promise.all(ports.map(statusOf));
      const { port, leader } = statuses.find((it) => it.leader && it.replica === it.leader);
      const pid = await run("pgrep", ["--parent", parent, "--full", `client-listen=127.0.0.1:${port}`]);
      assert.match(pid, /^[1-9]\d*\n$/);
      process.kill(Number(pid), "SIGKILL");
      return async () => assert.notEqual((await statusOf(ports.find((it) => it !== port))).leader ?? leader, leader);
    },
  };
}

/** Starts nginx, as docs/operations/web.md says, and returns a function that sends it a request. */
export async function nginx(port, webPorts) {
  const cwd = mkdtempSync(join(WORK, "nginx"));
  const temporary = ["client_body", "fastcgi", "proxy", "scgi", "uwsgi"].map((it) => `${it}_temp_path ${it};`);
  const configuration = `
    daemon off; master_process off; user root root; pid nginx.pid; error_log stderr;
    events {}
    http {
      access_log off; ${temporary.join(" ")}
      types { text/html html; text/javascript js; }
      upstream web { ${webPorts.map((it) => `server 127.0.0.1:${it};`).join(" ")} keepalive 8; }
      server {
        listen 127.0.0.1:${port} ssl http2;
        ssl_certificate ${WORK}/tls.crt; ssl_certificate_key ${WORK}/tls.key;
        root ${WORK}/page;
        location /v1/ {
          proxy_pass http://web;
          proxy_http_version 1.1;
          proxy_set_header Connection "";
          proxy_set_header Host $http_host;
          proxy_set_header X-Forwarded-For $remote_addr;
          proxy_buffering off;
        }
      }
    }`;
  writeFileSync(join(cwd, "nginx.conf"), configuration);
  start(NGINX_PROGRAM, ["-p", cwd, "-c", "nginx.conf"], cwd);
  const target = { host: "127.0.0.1", port, servername: "api.test", ca: readFileSync(join(WORK, "tls.crt")) };
  const send = async (method, path, headers = {}, body = undefined) => {
    const [response] = await once(https.request({ ...target, method, path, headers }).end(body), "response");
    return { status: response.statusCode, body: await text(response) };
  };
  await eventually(async () => assert.equal((await send("GET", "/v1/ready")).status, 200));
  return send;
}
