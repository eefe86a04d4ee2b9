/** Prints a scenario with the results that the libraries give in Node.js. */

import { toText } from "./lockstep/index.ts";
import { Service } from "./lockstep/testing.ts";
import machine, { LIBRARIES } from "./machine.ts";

const service = new Service(machine);
for (const name of Object.keys(LIBRARIES)) {
  const request = JSON.stringify({ [name]: {} });
  console.log(`> query ${request}\nreply ${toText(service.queryBytes(request))}`);
}
