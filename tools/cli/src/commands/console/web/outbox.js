// The tab Outbox: the backlog of each destination, its messages, and the admin's actions on them.
/** @import { Message, Tab } from "./types.js" */
import { call } from "./api.js";
import { inline, take } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count, duration, size } from "./format.js";
import { viewer } from "./value.js";
import { attempt, badge, button, confirm, empty, facts, heading, list, pager, table } from "./widgets.js";

const WARNINGS = {
  cancel: "The state machine gets a failure as the answer. The destination may already have acted on the message.",
  discard: "The message is removed, and the state machine is not told.",
};

/** @param {string | null} time */
const age = (time) => (time ? duration(Math.max(1, Math.floor((Date.now() - Date.parse(time)) / 1000)) * 1000) : "–");

/** @param {Message} message */
function describe(message) {
  const { method, path, key, sent, headers, answer, attempts, running, uncertain, error, deadline } = message;
  const lines = (pairs = headers) =>
    pairs.length > 0 && pairs.map((pair) => h("div", "", inline(pair.join(": "), 5000)));
  return [
    facts({
      Request: inline(`${method} ${path}`.trim(), 5000),
      Sent: sent,
      Deadline: message.cancelled ? "cancelled" : deadline,
      Attempts: attempts !== null && `${attempts}${running ? ", of which one is running" : ""}`,
      "Last error": error && inline(error, 5000),
      Effect: uncertain && "The destination may have acted.",
      "Idempotency key": inline(key),
      Headers: lines(),
    }),
    viewer("Body", take(message, "body")).node,
    answer &&
      facts({ Answer: inline(answer.failure ?? `${answer.status}`, 5000), Headers: lines(answer.headers ?? []) }),
    answer?.status ? viewer("Body of the answer", take(answer, "body")).node : null,
  ];
}

/** @param {() => void} reload @returns {Tab} */
export function outbox(reload) {
  const [top, backlogs, title, rows] = [h("div"), list(), h("div"), list()];
  const pages = pager(rows, reload);
  const detail = h("section", "panel detail", empty("No message selected", "Select a message to see its request."));
  const queue = h("div", { class: "split", hidden: true }, h("section", "panel", title, rows, pages.node), detail);
  let [chosen, selected] = ["", ""];

  /** @param {string} destination @param {Message} message */
  function row(destination, message) {
    const [id, { state, key }] = [String(message.id), message];
    /** @param {string} label @param {"retry" | "cancel" | "discard"} verb @param {string} done */
    const action = (label, verb, done) => {
      const act = async () => {
        const warning = verb !== "retry" && h("p", "", `Message ${id} to `, inline(destination), `: ${WARNINGS[verb]}`);
        if (warning && !(await confirm(`${label} message`, warning))) return;
        const { count } = await call(`outbox/${verb}`, { destination, id });
        return count ? `${done} message ${id}.` : `Message ${id} has changed meanwhile, so nothing was done.`;
      };
      return button(label, () => attempt(act).then(reload), { "data-key": verb });
    };
    const actions = [
      state !== "waiting" && action("Retry", "retry", "Retried"),
      state !== "unhandled" && action("Cancel", "cancel", "Cancelled"),
      action("Discard", "discard", "Discarded"),
    ];
    const select = () => {
      selected = key;
      detail.replaceChildren(heading(`Message ${id}`), h("div", "body", describe(message)));
      detail.scrollIntoView({ block: "nearest" });
      reload();
    };
    const mark = badge(state === "unhandled" ? "down" : "", state);
    const request = inline(`${message.method} ${message.path}`.trim());
    const attempts = h("span", { title: message.error ?? "" }, `${message.attempts ?? "–"}`);
    const cells = [id, mark, request, attempts, age(message.sent), actions];
    return { key, cells, selected: key === selected, select };
  }

  /** @param {AbortSignal} signal */
  async function load(signal) {
    const { paused, destinations } = await call("outbox", {}, signal);
    if (!destinations.some((it) => it.destination === chosen)) chosen = destinations[0]?.destination ?? "";
    const pause = async () => {
      if (!paused && !(await confirm("Pause delivery", h("p", "", "Messages to all destinations will wait.")))) return;
      await call("outbox/pause", { paused: !paused });
      return paused ? "Resumed delivery." : "Paused delivery.";
    };
    const pauseButton = button(paused ? "Resume delivery" : "Pause delivery", () => attempt(pause).then(reload));
    patch(top, heading("Destinations", paused && badge("wrong", "paused"), pauseButton));
    const found = destinations.map(({ destination, type, messages, unhandled, bytes, oldest }) => {
      const select = () => {
        chosen = destination;
        pages.reset();
      };
      const cells = [inline(destination), type, count(messages), count(unhandled), size(bytes), age(oldest)];
      return { key: destination, cells, selected: destination === chosen, select };
    });
    const [number, extra] = ["number", "number wide"];
    const columns = { Destination: "", Type: "wide", Messages: number, Unhandled: number, Size: extra, Oldest: extra };
    patch(backlogs, found.length ? table(columns, found) : empty("No destinations", "The resource declares none."));
    queue.hidden = !chosen;
    if (!chosen) return;
    patch(title, heading(["Messages to ", inline(chosen)]));
    const { messages, next } = await call("outbox/list", { destination: chosen, after: pages.after() ?? 0 }, signal);
    const lines = messages.map((message) => row(chosen, message));
    const titles = { Id: "fit", State: "fit", Request: "wide", Attempts: extra, Age: extra, Actions: "buttons" };
    patch(rows, lines.length ? table(titles, lines) : empty("No messages are waiting"));
    pages.show(next?.toString());
  }
  return { root: h("div", "outbox", h("section", "panel", top, backlogs), queue), load };
}
