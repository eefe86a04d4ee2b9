// A line chart of the last two minutes. Its legend shows the newest values, or those under the pointer.
/** @import { Series } from "./types.js" */
import { h, patch, svg } from "./dom.js";
import { service, WINDOW_MS } from "./service.js";

/** Returns the ticks of an axis, and the place of a value from 0 to 1. @param {number[]} values */
export function linear(values) {
  const half = Math.max(2, ...values) / 2;
  const power = 10 ** Math.floor(Math.log10(half));
  const step = power * ([1, 2, 3, 4, 5, 6, 8].find((factor) => factor * power >= half) ?? 10);
  return { ticks: [0, step, 2 * step], place: (/** @type {number} */ value) => value / (2 * step) };
}

/** Keeps the usual latency readable beside that of a failover. @type {typeof linear} */
export function logarithmic(values) {
  const low = Math.floor(Math.log10(Math.min(1, ...values)));
  const span = Math.ceil(Math.log10(Math.max(10, ...values))) - low;
  const ticks = Array.from({ length: span + 1 }, (_, index) => 10 ** (low + index));
  return { ticks, place: (value) => (Math.log10(value) - low) / span };
}

/** @param {string} title @param {typeof linear} scale @param {(value: number) => string} format @param {Node} [tool] */
export function chart(title, scale, format, tool) {
  const [legend, plot] = [h("div", "legend"), svg("svg", { class: "plot", role: "img" })];
  let redraw = () => {};
  /** The pointer's place, from 0 to 1. @type {number | null} */
  let pointer = null;
  plot.onpointermove = plot.onpointerleave = (event) => {
    const { left, width } = plot.getBoundingClientRect();
    pointer = event.type === "pointermove" ? (event.clientX - left) / width : null;
    redraw();
  };

  /** @param {number[]} times @param {Series[]} series @param {number} now */
  function draw(times, series, now) {
    redraw = () => draw(times, series, now);
    const { ticks, place } = scale(series.flatMap(({ values }) => values.filter((value) => value !== null)));
    const x = (/** @type {number} */ time) => 100 - (100 * (now - time)) / WINDOW_MS;
    const y = (/** @type {number} */ value) => 100 - 100 * place(value);
    const distances = times.map((time) => Math.abs(x(time) - 100 * (pointer ?? 1)));
    const shown = distances.indexOf(Math.min(...distances));
    const lines = series.map(({ values }, number) => {
      const steps = values.map((value, index) => {
        const point = value !== null && `${x(times[index]).toFixed(2)} ${y(value).toFixed(2)}`;
        return point ? `${(values[index - 1] ?? null) === null ? `M${point}h-.2` : ""}L${point}` : "";
      });
      return svg("path", { class: `series${number}`, d: steps.join("") });
    });
    const upright = (/** @type {number} */ time) => svg("line", { x1: `${x(time)}%`, x2: `${x(time)}%`, y2: "100%" });
    const changes = service.leaderChanges.filter(({ time }) => x(time) > 0 && time <= now);
    const marks = changes.map(({ time, name }, index) => {
      const hasRoom = x(changes[index + 1]?.time ?? Infinity) - x(time) > 9;
      const label = hasRoom && svg("text", { x: `${x(time)}%`, y: -5, "text-anchor": "end" }, `${name} leads`);
      return svg("g", "change", upright(time), label);
    });
    const grid = ticks.map((tick) => [
      svg("line", { x2: "100%", y1: `${y(tick)}%`, y2: `${y(tick)}%` }),
      svg("text", { x: -8, y: `${y(tick)}%`, dy: 4, "text-anchor": "end" }, format(tick)),
    ]);
    const ages = ["2 min ago", "90 s", "60 s", "30 s", "now"].map((age, index) => {
      const anchor = index ? (index < 4 ? "middle" : "end") : "start";
      return svg("text", { x: `${25 * index}%`, y: "100%", dy: 16, "text-anchor": anchor }, age);
    });
    const area = svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, lines.reverse());
    const hint =
      !lines.some((line) => line.getAttribute("d")) &&
      svg("text", { x: "50%", y: "54%", "text-anchor": "middle" }, "Nothing measured");
    const isPointing = pointer !== null && shown >= 0;
    patch(
      plot,
      svg("g", "", grid, ages, hint),
      area,
      svg("g", "", marks),
      svg("g", "cursor", isPointing && upright(times[shown])),
    );
    const entries = series.map(({ name, values }, number) => {
      const value = values[shown] ?? null;
      return h("span", `series${number}`, `${name} `, h("b", "", value === null ? "–" : format(value)));
    });
    patch(legend, isPointing && h("time", "", new Date(times[shown]).toLocaleTimeString()), entries);
    plot.setAttribute("aria-label", `${title} in the last two minutes. Leader changes: ${marks.length}.`);
  }
  return { node: h("figure", "", h("figcaption", "tools", h("h3", "", title), tool, legend), plot), draw };
}
