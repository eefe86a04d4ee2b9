// The tab Events: follows the newest events, and reads older ones on request.
/** @import { Tab } from "./types.js" */
import { call } from "./api.js";
import { inline, take } from "./bytes.js";
import { h, patch } from "./dom.js";
import { count } from "./format.js";
import { isByzantine, service } from "./service.js";
import { viewer } from "./value.js";
import { button, empty, heading, list, table, toggle } from "./widgets.js";

const PAGE = 100n;
/** The number of events that the list keeps while it follows. */
const KEPT = 300;

/** @param {() => void} reload @returns {Tab} */
export function events(reload) {
  const [rows, footer] = [list(), h("div", "bar pager")];
  const detail = h("section", "panel detail", empty("No event selected", "Select an event to see its payload."));
  const live = toggle("Follow", reload, true);
  const topic = h("input", { class: "mono line", placeholder: "Topic prefix", "aria-label": "Topic prefix" });
  /**
   * The matching events after `low` and up to `high`, newest first.
   * @type {{key: string, topic: string, payload: Uint8Array}[]}
   */
  let found = [];
  let [low, high, isStale, wanted, selected] = [0n, 0n, true, 0, ""];
  topic.oninput = () => {
    isStale = true;
    reload();
  };

  /** New rows would move or drop what the user is reading. */
  const isHeld = () =>
    !live.input.checked ||
    rows.scrollTop > 0 ||
    rows.matches(":has(:focus-visible)") ||
    (getSelection()?.type === "Range" && rows.contains(getSelection()?.anchorNode ?? null));

  /** @param {bigint} compacted */
  function show(compacted) {
    const lines = found.map(({ key, topic, payload }) => {
      const select = () => {
        selected = key;
        const title = [`Event ${key} `, inline(topic)];
        detail.replaceChildren(heading(title), h("div", "body", viewer("Payload", payload).node));
        detail.scrollIntoView({ block: "nearest" });
        show(compacted);
      };
      return { key, cells: [key, inline(topic), inline(payload)], selected: key === selected, select };
    });
    const none = topic.value
      ? empty("No event in this range has the topic")
      : empty("No events", "New events appear here.");
    patch(rows, lines.length ? table({ Number: "fit", Topic: "short", Payload: "muted" }, lines) : none);
    const older = () => {
      [live.input.checked, wanted] = [false, found.length + Number(PAGE)];
      reload();
    };
    const range = high > low ? `Events ${count(low + 1n)} to ${count(high)}` : "";
    const more = button("Load older", () => low > compacted && older(), { "aria-disabled": low <= compacted });
    patch(footer, h("span", "muted", range, range && isHeld() && ", paused"), more);
  }

  /** @param {AbortSignal} signal */
  async function load(signal) {
    const range = service.overview?.events;
    if (!range) throw new Error("No replica reports the events.");
    const [compacted, last] = [BigInt(range.compacted), BigInt(range.last)];
    /** @param {bigint} after @param {bigint} until */
    const read = async (after, until) => {
      const { events } = await call("events", { after: `${after}`, until: `${until}` }, signal);
      const matching = events.filter((event) => event.topic.startsWith(topic.value)).reverse();
      return matching.map((event) => ({ key: event.sequence, topic: event.topic, payload: take(event, "payload") }));
    };
    // The list skips ahead if it cannot keep up.
    let pages = isByzantine() ? 2n : 10n;
    if (isStale || (!isHeld() && (high < compacted || last - high > pages * PAGE))) {
      [found, low, high, isStale, wanted] = [[], last, last, false, Number(PAGE)];
    }
    while (high < last && !isHeld()) {
      const until = last - high > PAGE ? high + PAGE : last;
      [found, high] = [[...(await read(high, until)), ...found], until];
      if (found.length > KEPT) low = BigInt(found.splice(KEPT)[0].key);
    }
    for (; found.length < wanted && low > compacted && pages > 0n; pages--) {
      const after = low - compacted > PAGE ? low - PAGE : compacted;
      [found, low] = [[...found, ...(await read(after, low))], after];
    }
    wanted = 0;
    show(compacted);
  }
  return {
    root: h("div", "split", h("section", "panel", h("div", "bar", topic, live.node), rows, footer), detail),
    load,
  };
}
