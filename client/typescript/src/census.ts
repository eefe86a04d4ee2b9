/** Asks the endpoints for their service, because the first one may belong to another. */

import type { Endpoint } from "./endpoint.js";

/** Once half of the endpoints have answered or failed, a census waits this long for any that could change it. */
const CENSUS_WAIT_MS = 250;

/** Returns the services that most endpoints name within `patienceMs`, apart from the one that the client has left. */
export async function takeCensus(endpoints: Endpoint[], patienceMs: number, former?: string): Promise<string[]> {
  const [votes, questions] = [new Map<string, number>(), endpoints.map(() => new AbortController())];
  const end = (): void => {
    for (const question of questions) question.abort();
  };
  const timers = [setTimeout(end, patienceMs)];
  let open = endpoints.length;
  const ask = async (endpoint: Endpoint, index: number): Promise<void> => {
    const service = await endpoint.askForService(questions[index]?.signal).catch(() => undefined);
    if (2 * --open <= endpoints.length) timers.push(setTimeout(end, CENSUS_WAIT_MS));
    if (service && service !== former) votes.set(service, (votes.get(service) ?? 0) + 1);
    const [first = 0, second = 0] = [...votes.values()].sort((one, other) => other - one);
    if (first - second > open) end();
  };
  await Promise.all(endpoints.map(ask));
  for (const timer of timers) clearTimeout(timer);
  return [...votes.keys()].filter((service) => votes.get(service) === Math.max(...votes.values()));
}
