/** Runs the commands of a scenario on the SDK's test host, and prints what they do. */

import { readFileSync } from "node:fs";
import { type Caller, toText } from "./lockstep/index.ts";
import { Failure, Service } from "./lockstep/testing.ts";
import machine from "./machine.ts";

const service = new Service(machine, { destinations: ["payments", "mail"] });

const COMMANDS: Record<string, (...words: string[]) => unknown> = {
  call: async (...words) => console.log("reply", toText(await service.callBytes(words.join(" ")))),
  query: async (...words) => console.log("reply", toText(await service.queryBytes(words.join(" ")))),
  advance: (delay) => service.advance(Number(delay)),
  as(role, ...words) {
    if (role === "user") service.caller = { role, name: words[0] ?? "", claims: JSON.parse(words[1] ?? "{}") };
    else service.caller = { role: role as Caller["role"], name: words.join(" ") };
  },
  async schedules() {
    for (const { name, cron, zone } of await service.schedules()) console.log("schedule", name, cron, zone);
  },
  fire: (name) => service.fireSchedule(name),
  async messages() {
    for (const { id, destination, method, path, headers, body } of await service.messages()) {
      const pairs = Object.entries(headers).map((header) => header.join("="));
      console.log("message", [id, destination, method, path, ...pairs, toText(body)].filter(Boolean).join(" "));
    }
  },
  answer: (id, status, ...body) =>
    service.answer(Number(id), Number(status), { headers: { "X-Mock": "yes" }, body: body.join(" ") }),
  fail: (id, ...reason) => service.fail(Number(id), reason.join(" ")),
  unsent: (id, ...reason) => service.failUnsent(Number(id), reason.join(" ")),
  lose: (id) => service.loseResponse(Number(id)),
  begin: (id) => service.beginAttempt(Number(id)),
  async backfills() {
    for (const name of await service.backfills()) console.log("backfill", name);
  },
  describe: async () => console.log("description", JSON.stringify(await service.describe())),
};

for (const line of readFileSync(0, "utf8").trimEnd().split("\n")) {
  console.log(">", line);
  const [name = "", ...words] = line.split(" ");
  const command = COMMANDS[name];
  if (!command) throw new Error(`unknown command ${name}`);
  try {
    await command(...words);
  } catch (error) {
    if (!(error instanceof Failure)) throw error;
    console.log(error.code, error.detail);
  }
  for (const event of service.events.splice(0)) console.log("event", event.topic, toText(event.payload));
  for (const text of service.logs.splice(0)) console.log("log", text);
}
