/** Gives the tests the TypeScript library. `Driver` in ../processes.py describes the protocol. */

import { readFile } from "node:fs/promises";
import { createInterface } from "node:readline";
import { Client, type EventStream, type MachineEvent } from "lockstep-client";
import { Client as BrowserClient } from "lockstep-client/browser";

interface Command {
  do: string;
  route: string;
  body?: unknown;
  key?: string;
  count: number;
  topic: string;
  after?: number;
}

const settings = JSON.parse(process.argv[process.argv.length - 1]);
if (settings.tokenFile) {
  settings.token = ({ renew }: { renew: boolean }) => readFile(settings.tokenFile + (renew ? ".renewed" : ""), "utf8");
}
const client = new (process.argv[2] === "browser" ? BrowserClient : Client)(settings.endpoints, settings);
const streams: EventStream[] = [];
let events: AsyncIterator<MachineEvent>;

async function perform({ do: action, route, body, key, count, topic, after }: Command): Promise<unknown> {
  const results: unknown[] = [];
  const caller = async (): Promise<void> => {
    while (count-- > 0) results.push(await client.call(route, body));
  };
  switch (action) {
    case "call":
      return client.call(route, body, { key });
    case "query":
      return client.query(route, body);
    case "relay":
      return client.call(route, await client.query(route));
    case "load":
      await Promise.all(Array.from({ length: 8 }, caller));
      return results;
    case "watch": {
      const stream = await (client as Client).events({ topic, after });
      streams.push(stream);
      events = stream[Symbol.asyncIterator]();
      return stream.position;
    }
    default:
      while (results.length < count) {
        const event: MachineEvent = (await events.next()).value;
        results.push([event.sequence, event.topic, event.payload.toString("hex")]);
      }
      return results;
  }
}

for await (const line of createInterface(process.stdin)) {
  const result = await perform(JSON.parse(line)).then(
    (ok) => ({ ok }),
    (error) => ({ ...error, error: error.name, text: error.message }),
  );
  console.log(JSON.stringify(result));
}
for (const stream of streams) stream.close();
client.close();
