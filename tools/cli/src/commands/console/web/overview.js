// The tab Overview: the replicas, the findings of `why`, and the facts of the service.
/** @import { Finding, Overview, Replica, Tab } from "./types.js" */
import { activity } from "./activity.js";
import { call } from "./api.js";
import { inline, visible } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration, sentence, size } from "./format.js";
import { nameOf, refresh, service, updates } from "./service.js";
import { block } from "./value.js";
import { attempt, badge, button, copyButton, empty, facts, heading, prose } from "./widgets.js";

/** @param {Replica} replica @param {Overview["processes"]} processes */
function card(replica, processes) {
  const { address, error, role, ready, uptimeMs } = replica;
  const [name, state] = [nameOf(replica), processes?.find((it) => it.address === address)?.state];
  const stopped = state && state !== "running" ? state : error && "unreachable";
  /** @param {string} label @param {boolean} isPossible */
  const fault = (label, isPossible) => {
    const act = () => call("fault", { address, action: label.toLowerCase() }).then(() => void refresh());
    return button(label, () => isPossible && attempt(act), {
      "aria-label": `${label} ${name}`,
      "aria-disabled": !isPossible,
    });
  };
  const advice =
    state === "killed" ? "Stays down until you start it" : state === "frozen" && "Hangs until you resume it";
  const status = advice || sentence(error ?? (ready ? "Ready" : `Not ready: ${replica.notReady}`));
  const uptime = uptimeMs === undefined ? "–" : duration(Math.max(1000, uptimeMs - (uptimeMs % 1000)));
  return h(
    "article",
    { class: `panel replica ${stopped ? "stopped" : role}`, "data-key": address, "aria-label": name },
    h(
      "div",
      "tools",
      h("h2", "", name === address ? "Replica" : visible(name)),

      badge(stopped ? "down" : role === "leader" ? "accent" : "", stopped || role),
    ),
    h("code", { class: "muted", title: address }, visible(address)),
    h("p", { class: `status ${stopped ? "down" : ready ? "good" : "wrong"}`, title: status }, visible(status)),
    facts({
      Site: replica.site && visible(replica.site),
      Lag: count(replica.lag),
      Applied: count(replica.applied),
      Uptime: uptime,
      Version: visible(replica.version ?? "–"),
    }),
    state &&
      h(
        "div",
        "actions",
        fault(state === "killed" ? "Start" : "Kill", state !== "restarting"),
        fault(state === "frozen" ? "Resume" : "Freeze", state === "running" || state === "frozen"),
      ),
  );
}

/** @param {Finding} finding */
function finding({ severity, reason, about, says, next, command }) {
  const label = { down: "outage", wrong: "problem", note: "note" }[severity];
  return h(
    "li",
    { "data-key": `${reason} ${about}` },
    h("div", "tools", h("h3", "", visible(about)), badge(severity, label)),
    h("p", "", prose(says)),
    h("p", "muted", prose(next)),
    command &&
      h(
        "div",
        "command",
        block(command),
        copyButton(() => command),
      ),
  );
}

/** @param {Overview} overview */
function summary({ service: id, stateMachine, faultModel, replicas, machine, events, backfills }) {
  const usage = (replicas.find((it) => it.role === "leader") ?? replicas.find((it) => it.usage))?.usage;
  const short = (/** @type {string} */ hash) => h("code", { title: hash }, hash.slice(0, 12));
  const running = backfills.map(({ name, keys, failing }) =>
    h("div", "", inline(name), ` ${count(keys)} keys `, failing && badge("down", "failing")),
  );
  return facts({
    "State machine": stateMachine ?? "unknown",
    "Fault model": faultModel ?? "unknown",
    "Service id": id && short(id),
    State: usage && `${size(usage.stateBytes)}${usage.quotaBytes ? ` of ${size(usage.quotaBytes)}` : ""}`,
    "Code version": machine && (machine.active ? count(machine.version) : "no code yet"),
    Module: machine?.active && [short(machine.active.sha256), `, ${size(machine.active.packedBytes)}`],
    "Last event": events && count(BigInt(events.last)),
    Timers: machine && count(machine.timers),
    Backfills: machine && (running.length ? running : "none"),
  });
}

/** @returns {Tab} */
export function overview() {
  const [replicas, findings, about] = [
    h("div", "replicas"),
    h("section", "panel findings"),
    h("section", "panel about"),
  ];
  const { nodes, draw } = activity();
  const root = h("div", "overview", replicas, h("aside", "", findings, about), h("div", "activity", nodes));
  function show() {
    if (!service.overview) return;
    const { replicas: rows, processes, why } = service.overview;
    const cards = rows.map((replica) => card(replica, processes));
    patch(replicas, cards);
    const found = why.findings.length ? h("ul", "", why.findings.map(finding)) : empty("No known problems");
    patch(findings, heading("Findings", h("code", "muted", "lockstep why")), found);
    patch(about, heading("Service"), summary(service.overview));
  }
  updates.addEventListener("change", show);
  show();
  return { root, load: async () => draw() };
}
