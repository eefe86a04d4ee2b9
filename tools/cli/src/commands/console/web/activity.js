// The overview's charts and its table of routes, with the polls and the test reads that feed them.
import { call, poll } from "./api.js";
import { inline } from "./bytes.js";
import { chart, linear, logarithmic } from "./chart.js";
import { h, patch } from "./dom.js";
import { count, duration, rounded } from "./format.js";
import { isByzantine, service, WINDOW_MS } from "./service.js";
import { Traffic } from "./traffic.js";
import { choice, empty, heading, table, toggle } from "./widgets.js";

export function activity() {
  const traffic = new Traffic();
  /** @type {number | null} */
  let slowestProbe = null;
  const probing = toggle("Send test reads", () => probe());
  const kind = choice("Kind of request", ["All", "Writes", "Reads"], draw);
  const rate = chart("Requests per second", linear, rounded);
  const latency = chart("Latency", logarithmic, duration, kind);
  const routeRows = h("div", "list");
  const charts = h("section", "panel", heading("Traffic", probing.node), rate.node, latency.node);
  const routes = h("section", "panel", heading("Routes", h("span", "muted", "Last two minutes")), routeRows);

  function draw() {
    const [times, now] = [traffic.samples.map((sample) => sample.time), Date.now()];
    /** @param {string} name @param {(number | null)[]} values */
    const ifAny = (name, values) => (values.some(Boolean) ? [{ name, values }] : []);
    const counters = isByzantine()
      ? { requests: "byzantine_replies_total" }
      : { writes: "commit_seconds_count", reads: "read_seconds_count" };
    const rates = Object.entries(counters).map(([name, counter]) => ({ name, values: traffic.rates(counter) }));
    rate.draw(times, [...rates, ...ifAny("refused", traffic.rates("refusals_"))], now);
    const histograms = [kind.value === "Reads" ? "" : "commit_seconds", kind.value === "Writes" ? "" : "read_seconds"];
    const quantiles = [50, 99].map((it) => ({ name: `p${it}`, values: traffic.quantiles(histograms, it / 100) }));
    const probes = traffic.samples.map((sample) => sample.slowestProbe);
    latency.draw(times, [...quantiles, ...ifAny("slowest test read", probes)], now);
    kind.hidden = isByzantine();

    routes.hidden = service.overview?.stateMachine !== "Wasm";
    const recent = traffic.routes(now - 10_000, isByzantine());
    const rows = traffic.routes(0, isByzantine()).map(({ key, kind, route, calls, failures, meanMs }) => {
      const name = route ? inline(route) : h("span", "muted", /call|query/.test(kind) ? "other" : `${kind} handler`);
      const perSecond = rounded(recent.find((it) => it.key === key)?.rate ?? 0);
      const failed = h("span", failures ? "down" : "muted", count(failures));
      return { key, cells: [name, kind, perSecond, count(calls), failed, duration(meanMs)] };
    });
    const number = "number";
    const columns = {
      Route: "",
      Kind: "wide",
      "Calls/s": number,
      Calls: "number wide",
      Failures: number,
      "Mean time": number,
    };
    patch(
      routeRows,
      rows.length ? table(columns, rows) : empty("No recent calls", "Calls count from when you open this page."),
    );
  }

  const probe = poll(
    async (signal) => {
      const reply = probing.input.checked && (await call("probe", {}, signal).catch(() => null));
      if (reply) slowestProbe = Math.max(slowestProbe ?? 0, reply.ms);
    },
    () => (probing.input.checked ? (isByzantine() || service.error ? 500 : 50) : Infinity),
  );
  poll(
    async () => {
      // The replicas answer at once, even if the reply then waits for a frozen one.
      const time = Date.now();
      const reply = await call("traffic", {}, AbortSignal.timeout(20_000)).catch(() => null);
      traffic.record(time, reply?.replicas ?? [], slowestProbe);
      traffic.forgetBefore(Date.now() - WINDOW_MS);
      slowestProbe = null;
      if (charts.offsetParent) draw();
    },
    () => 1000,
  );
  return { nodes: [charts, routes], draw };
}
