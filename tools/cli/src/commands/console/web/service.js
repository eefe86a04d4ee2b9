// What the page knows about the service as a whole. It follows the overview on every tab.
/** @import { Overview, Replica } from "./types.js" */
import { call, poll } from "./api.js";

/** The time that the charts cover. */
export const WINDOW_MS = 120_000;

export const service = {
  /** The last overview that arrived. @type {Overview | null} */
  overview: null,
  /** Why there is no newer one. @type {unknown} */
  error: null,
  /** @type {{time: number, name: string}[]} */
  leaderChanges: [],
};

/** Fires `change` after each poll. */
export const updates = new EventTarget();

/** The name at each address, which a replica keeps while it is unreachable. @type {Map<string, string>} */
const names = new Map();
let leader = "";

/** @param {Replica} replica */
export const nameOf = ({ address }) => names.get(address) ?? address;

export const isByzantine = () => service.overview?.faultModel === "Byzantine";

/** @returns {[tone: string, label: string]} */
export function health() {
  if (service.error || !service.overview) return ["", service.error ? "Unknown" : "Connecting…"];
  const { fine, findings } = service.overview.why;
  if (findings.some((finding) => finding.severity === "down")) return ["down", "Unavailable"];
  return fine ? ["good", "Healthy"] : ["wrong", "Degraded"];
}

/** @param {Overview} overview */
function note({ replicas, processes }) {
  for (const { address, slot } of replicas) if (typeof slot === "number") names.set(address, `r${slot}`);
  for (const { address, name } of processes ?? []) names.set(address, name);
  // The server lists unreachable replicas last, but a card must stay under the pointer.
  replicas.sort((a, b) => nameOf(a).localeCompare(nameOf(b), "en", { numeric: true }));
  // A deposed leader may not know it yet.
  const leaders = replicas.filter((replica) => replica.role === "leader");
  const newest = leaders.sort((a, b) => (b.view?.round ?? 0) - (a.view?.round ?? 0))[0];
  if (!newest || nameOf(newest) === leader) return;
  const time = Date.now();
  service.leaderChanges = service.leaderChanges.filter((change) => change.time > time - WINDOW_MS);
  if (leader) service.leaderChanges.push({ time, name: nameOf(newest) });
  leader = nameOf(newest);
}

export const refresh = poll(
  async () => {
    try {
      const overview = await call("overview", {}, AbortSignal.timeout(20_000));
      if (overview.stateMachine !== "Wasm") overview.machine = overview.events = null;
      overview.faultModel ??= service.overview?.faultModel ?? null;
      [service.overview, service.error] = [overview, null];
      note(overview);
    } catch (error) {
      service.error = error;
    }
    updates.dispatchEvent(new Event("change"));
  },
  () => (health()[0] === "good" ? 1000 : 500),
);
