// Turns the replicas' cumulative metrics into rates and quantiles.
/** @import { Counters, Replies, Sample } from "./types.js" */

/** A longer time between two polls is a gap, as when the document was hidden. */
const GAP_MS = 8000;

/** @param {Counters} counters @param {string} name @param {number} value */
const add = (counters, name, value) => counters.set(name, (counters.get(name) ?? 0) + value);

export class Traffic {
  /** @type {Sample[]} */
  samples = [];
  /** The last answer of each replica. @type {Map<string, {time: number, totals: Counters}>} */
  #last = new Map();

  /** @param {number} time @param {Replies["traffic"]["replicas"]} answers @param {number | null} slowestProbe */
  record(time, answers, slowestProbe) {
    if (time - (this.samples.at(-1)?.time ?? time) > GAP_MS) this.#last.clear();
    const replicas = answers.flatMap(({ address, metrics }) => {
      if (!metrics) return [];
      /** @type {Counters} */
      const totals = new Map();
      for (const line of metrics) {
        const end = line.lastIndexOf(" ");
        totals.set(line.slice("lockstep_".length, end), Number(line.slice(end)));
      }
      const last = this.#last.get(address);
      this.#last.set(address, { time, totals });
      if (!last || time <= last.time) return [];
      const hasRestarted = [...totals].some(([name, total]) => total < (last.totals.get(name) ?? 0));
      /** @type {Counters} */
      const counts = new Map();
      for (const [name, total] of totals) {
        const increase = total - (hasRestarted ? 0 : (last.totals.get(name) ?? 0));
        if (increase > 0 || name.includes("_bucket{le=")) counts.set(name, increase);
      }
      return [{ address, seconds: (time - last.time) / 1000, counts }];
    });
    this.samples.push({ time, replicas, slowestProbe });
  }

  /** @param {number} time */
  forgetBefore(time) {
    this.samples = this.samples.filter((sample) => sample.time >= time);
  }

  /** Returns the sum over all replicas of the counters with a prefix, per second. @param {string} prefix */
  rates(prefix) {
    return this.samples.map(({ replicas }) => {
      let rate = 0;
      for (const { counts, seconds } of replicas) {
        for (const [name, count] of counts) if (name.startsWith(prefix)) rate += count / seconds;
      }
      return replicas.length ? rate : null;
    });
  }

  /** Returns a quantile in milliseconds of the merged histograms. @param {string[]} histograms @param {number} share */
  quantiles(histograms, share) {
    return this.samples.map(({ replicas }) => {
      /** @type {Counters} */
      const buckets = new Map();
      for (const [name, count] of replicas.flatMap(({ counts }) => [...counts])) {
        const [, histogram, bound] = /^(\w+)_bucket\{le="(.*)"\}$/.exec(name) ?? [];
        if (histograms.includes(histogram)) add(buckets, bound, count);
      }
      const rank = share * (buckets.get("+Inf") ?? 0);
      if (!rank) return null;
      buckets.delete("+Inf");
      let [lower, below] = [0, 0];
      for (const [bound, count] of [...buckets].sort((a, b) => +a[0] - +b[0])) {
        if (count >= rank) return 1000 * (lower + ((+bound - lower) * (rank - below)) / (count - below));
        [lower, below] = [+bound, count];
      }
      // The quantile is beyond the last bound.
      return 1000 * lower;
    });
  }

  /**
   * Returns the totals of each route that was called since a time.
   * @param {number} since @param {boolean} isByzantine
   */
  routes(since, isByzantine) {
    /** @type {Map<string, {kind: string, route: string, replicas: Map<string, Counters>}>} */
    const routes = new Map();
    const samples = this.samples.filter((sample) => sample.time > since);
    for (const { address, counts } of samples.flatMap((sample) => sample.replicas)) {
      for (const [name, count] of counts) {
        const [, metric, kind, route] =
          /^route_([a-z]+)_\w+\{kind="(\w+)",route="(.*?)"(?:,code="\w+")?\}$/s.exec(name) ?? [];
        if (!metric) continue;
        const entry = routes.get(`${kind} ${route}`) ?? { kind, route, replicas: new Map() };
        routes.set(`${kind} ${route}`, entry);
        entry.replicas.set(address, add(entry.replicas.get(address) ?? new Map(), metric, count));
      }
    }
    const spans = samples.map(({ replicas }) => (replicas.length ? Math.min(...replicas.map((it) => it.seconds)) : 0));
    const seconds = spans.reduce((a, b) => a + b, 0);
    const totals = Array.from(routes, ([key, { kind, route, replicas }]) => {
      const each = (/** @type {string} */ metric) => Array.from(replicas.values(), (it) => it.get(metric) ?? 0);
      const sum = (/** @type {string} */ metric) => each(metric).reduce((a, b) => a + b);
      // One replica answers a query, but all of them execute whatever is in the log.
      const isSummed = kind === "query" && !isByzantine;
      const once = isSummed ? sum : (/** @type {string} */ it) => Math.max(...each(it));
      const [calls, failures, meanMs] = [once("calls"), once("failures"), (1000 * sum("seconds")) / sum("calls")];
      // The median ignores the burst of a replica that catches up.
      const usual = isSummed ? calls : each("calls").sort((a, b) => a - b)[replicas.size >> 1];
      return { key, kind, route, calls, failures, meanMs, rate: usual / seconds };
    });
    return totals.filter((route) => route.calls).sort((a, b) => +!a.route - +!b.route || a.key.localeCompare(b.key));
  }
}
