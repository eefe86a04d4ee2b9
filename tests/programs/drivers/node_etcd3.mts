// The npm package etcd3. Its locks do not wait, so it campaigns in an election instead.

import { setTimeout as sleep } from "node:timers/promises";
import { Election, Etcd3 } from "etcd3";

const { ENDPOINTS = "", EVENTS = "", PREFIX = "", LOGIN, PASSWORD = "" } = process.env;

function report(...words: unknown[]): void {
  console.log(`report: ${words.join(" ").replaceAll("\n", " ")}`);
}

// The package leaves some failures of its background work unhandled.
process.on("unhandledRejection", (error) => report("error", error));

const options = { hosts: ENDPOINTS.split(","), auth: LOGIN ? { username: LOGIN, password: PASSWORD } : undefined };
const client = new Etcd3(options);
// Failed writes open a client's circuit breaker for some seconds, which would fail the other work by chance.
const writer = new Etcd3(options);

const watcher = await client.watch().key(EVENTS).create();
watcher.on("put", (kv) => report("event", kv.value));
watcher.on("error", (error) => report("ended watch", error));

const lease = client.lease(30);
lease.on("keepaliveSucceeded", () => report("renewed", 0));
lease.on("lost", (error) => report("ended lease", error));
await lease.put(`${PREFIX}leases/0`).value("");

Object.assign(Election, { prefix: PREFIX.slice(0, -1) });
const campaign = client.election("lock", 600).campaign("");
campaign.on("elected", () => report("locked", "lock"));
campaign.on("error", (error) => report("ended lock", error));

for (;;) {
  const put = writer.put(`${PREFIX}written`).value("");
  await put
    .options({ deadline: Date.now() + 2000 })
    .exec()
    .catch((error) => report("error", error));
  await sleep(1000);
}
