/** Runs the commands of a scenario on the SDK's test host, and prints what they do. */

import { readFileSync } from "node:fs";
import { toText } from "./lockstep/index.ts";
import { Failure, Service } from "./lockstep/testing.ts";
import machine from "./machine.ts";

const service = new Service(machine);
for (const line of readFileSync(0, "utf8").trimEnd().split("\n")) {
  console.log(">", line);
  const argument = line.slice(line.indexOf(" ") + 1);
  try {
    if (line.startsWith("call")) console.log("reply", toText(await service.callBytes(argument)));
    else if (line.startsWith("query")) console.log("reply", toText(await service.queryBytes(argument)));
    else await service.advance(Number(argument));
  } catch (error) {
    if (!(error instanceof Failure)) throw error;
    console.log(error.code, error.detail);
  }
  for (const event of service.events.splice(0)) console.log("event", event.topic, toText(event.payload));
  for (const text of service.logs.splice(0)) console.log("log", text);
}
