//! The samples of each round, their medians and ranges, and the performance goals.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::Api;
use crate::messages::Kind;
use crate::process::Memory;

/// The concurrency levels to measure, highest first.
pub(crate) const CONCURRENCY_LEVELS: [Concurrency; 3] =
    [Concurrency::new(16, 64), Concurrency::new(1, 64), Concurrency::new(1, 1)];

/// Returns Lockstep's streaming and unary APIs for `kind`, and the etcd API with which they are compared.
pub(crate) const fn contenders(kind: Kind) -> ([Api; 2], Api) {
    match kind {
        Kind::Put => ([Api::StreamPut, Api::UnaryPut], Api::EtcdPut),
        Kind::Read => ([Api::StreamRead, Api::UnaryGet], Api::EtcdRange),
    }
}

/// A concurrency level: a number of connections, and of requests in flight on each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Concurrency {
    pub(crate) connections: usize,
    pub(crate) each: usize,
}

impl Concurrency {
    pub(crate) const fn new(connections: usize, each: usize) -> Self {
        Concurrency { connections, each }
    }

    pub(crate) fn requests(self) -> usize {
        self.connections * self.each
    }
}

/// One measurement of one row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
    /// The CPU time per request, of the three servers and of the generator.
    pub(crate) server_cpu: Duration,
    pub(crate) client_cpu: Duration,
    /// The syncs that the servers report, and the flushes that the disk performs for all processes.
    pub(crate) syncs_per_second: f64,
    pub(crate) flushes_per_second: f64,
    /// The shares of CPU time used by the idle system and by the rest of the machine.
    pub(crate) other_system: f64,
    pub(crate) elsewhere: f64,
}

impl std::fmt::Display for Sample {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [p50, p99] = [self.p50, self.p99].map(|time| time.as_secs_f64() * 1e3);
        let [servers, client] = [self.server_cpu, self.client_cpu].map(|time| time.as_secs_f64() * 1e6);
        write!(f, "{:.0}/s, p50 {p50:.3} ms, p99 {p99:.3} ms, ", self.per_second)?;
        write!(f, "server CPU {servers:.2} µs, generator CPU {client:.2} µs")
    }
}

/// The median and the range of some values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Summarizes `values`, which must not be empty.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let middle = values.len() / 2;
        let median = match values.len() % 2 {
            1 => values[middle],
            _ => (values[middle - 1] + values[middle]) / 2.0,
        };
        Spread { median, min: values[0], max: values[values.len() - 1] }
    }

    /// Compares a figure of two series. Returns the ratio of the medians and the range of the per-round ratios.
    pub(crate) fn ratio<T>(own: &[T], base: &[T], figure: impl Fn(&T) -> f64) -> Self {
        let rounds = Spread::of(own.iter().zip(base).map(|(own, base)| figure(own) / figure(base)));
        let median = |series: &[T]| Spread::of(series.iter().map(&figure)).median;
        Spread { median: median(own) / median(base), ..rounds }
    }
}

/// All samples of a run.
#[derive(Debug, Default)]
pub(crate) struct Samples {
    rows: BTreeMap<(Api, Concurrency), Vec<Sample>>,
    /// The memory of the largest Lockstep and etcd members after each initial fill.
    pub(crate) memory: Vec<(Memory, Memory)>,
    /// The same pair after the last round.
    pub(crate) memory_at_end: Option<(Memory, Memory)>,
    /// The errors that caused a measurement to be repeated.
    pub(crate) repeated: Vec<String>,
}

impl Samples {
    pub(crate) fn add(&mut self, api: Api, level: Concurrency, sample: Sample) {
        self.rows.entry((api, level)).or_default().push(sample);
    }

    /// Summarizes one figure of a row.
    pub(crate) fn spread(&self, api: Api, level: Concurrency, figure: impl Fn(&Sample) -> f64) -> Spread {
        Spread::of(self.rows[&(api, level)].iter().map(figure))
    }

    /// Compares a figure of two rows. Returns the ratio of the medians and the range of the per-round ratios.
    pub(crate) fn ratio(
        &self,
        lockstep: Api,
        etcd: Api,
        level: Concurrency,
        figure: impl Fn(&Sample) -> f64,
    ) -> Spread {
        Spread::ratio(&self.rows[&(lockstep, level)], &self.rows[&(etcd, level)], figure)
    }

    /// Returns the samples of all rows.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Sample> {
        self.rows.values().flatten()
    }

    /// Returns the ratio of Lockstep's memory to etcd's.
    pub(crate) fn memory_ratio(&self, figure: impl Fn(&Memory) -> u64) -> Spread {
        let (lockstep, etcd): (Vec<Memory>, Vec<Memory>) = self.memory.iter().copied().unzip();
        Spread::ratio(&lockstep, &etcd, |memory| figure(memory) as f64)
    }
}

/// A performance goal and its measured ratio.
#[derive(Clone, Debug)]
pub(crate) struct Goal {
    pub(crate) what: String,
    pub(crate) target: Target,
    pub(crate) ratio: Spread,
}

/// A bound on a goal's figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Target {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    pub(crate) fn is_met(&self) -> bool {
        match self.target {
            Target::AtLeast(least) => self.ratio.median >= least,
            Target::AtMost(most) => self.ratio.median <= most,
        }
    }
}

/// Returns all goals with their measured ratios.
pub(crate) fn goals(samples: &Samples) -> Vec<Goal> {
    let [most, _, single] = CONCURRENCY_LEVELS;
    let per_second = |sample: &Sample| sample.per_second;
    let p50 = |sample: &Sample| sample.p50.as_secs_f64();
    let mut goals = Vec::new();
    let mut goal = |what: String, target, ratio| goals.push(Goal { what, target, ratio });
    let rate = |api: Api, etcd, least| {
        let what = format!("{}, {} in flight: requests per second", title(api), most.requests());
        (what, Target::AtLeast(least), samples.ratio(api, etcd, most, per_second))
    };
    for (what, target, ratio) in [
        rate(Api::StreamPut, Api::EtcdPut, 11.0),
        rate(Api::UnaryPut, Api::EtcdPut, 5.0),
        rate(Api::StreamRead, Api::EtcdRange, 10.0),
        rate(Api::UnaryGet, Api::EtcdRange, 3.5),
    ] {
        goal(what, target, ratio);
    }
    for (kind, latency_max) in [(Kind::Put, 0.6), (Kind::Read, 0.5)] {
        let (lockstep, etcd) = contenders(kind);
        for api in lockstep {
            let what = format!("{}, one in flight: median latency", title(api));
            goal(what, Target::AtMost(latency_max), samples.ratio(api, etcd, single, p50));
        }
    }
    let memory = samples.memory_ratio(|memory| memory.resident);
    goal("resident memory of a replica with 100,000 keys".to_owned(), Target::AtMost(0.7), memory);
    goals
}

fn title(api: Api) -> &'static str {
    match api {
        Api::StreamPut | Api::StreamCall => "put, streaming",
        Api::UnaryPut | Api::EtcdPut | Api::EtcdTxn => "put, unary",
        Api::StreamRead => "linearizable read, streaming",
        Api::UnaryGet | Api::EtcdRange => "linearizable read, unary",
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    impl Samples {
        /// Returns an arbitrary sample.
        pub(crate) fn any(&self) -> Sample {
            self.rows.values().next().expect("there are rows")[0]
        }
    }

    /// Returns samples in which Lockstep's figures are etcd's times a factor that grows slightly with each round.
    pub(crate) fn samples(factor: f64) -> Samples {
        let mut samples = Samples::default();
        for kind in [Kind::Put, Kind::Read] {
            let (lockstep, etcd) = contenders(kind);
            for level in CONCURRENCY_LEVELS {
                for round in 1..=5 {
                    for api in [lockstep[0], lockstep[1], etcd] {
                        let times = if api.is_etcd() { 1.0 } else { factor + f64::from(round - 3) / 10.0 };
                        let micros = |value: f64| Duration::from_nanos((value * 1000.0) as u64);
                        samples.add(
                            api,
                            level,
                            Sample {
                                per_second: 10_000.0 * times,
                                p50: micros(1000.0 * times),
                                p99: micros(2000.0 * times),
                                server_cpu: micros(100.0),
                                client_cpu: micros(1.5),
                                syncs_per_second: 1234.0,
                                flushes_per_second: 2345.0,
                                other_system: 0.01,
                                elsewhere: 0.02,
                            },
                        );
                    }
                }
            }
        }
        let memory = |mebibytes: f64| Memory {
            resident: (mebibytes * 1024.0 * 1024.0) as u64,
            anonymous: (mebibytes * 1024.0 * 512.0) as u64,
        };
        samples.memory = vec![(memory(100.0 * factor), memory(100.0)); 5];
        samples.memory_at_end = Some((memory(300.0), memory(400.0)));
        samples
    }

    #[test]
    fn spread_is_median_min_and_max() {
        assert_eq!(Spread::of([3.0, 1.0, 2.0]), Spread { median: 2.0, min: 1.0, max: 3.0 });
        assert_eq!(Spread::of([4.0, 1.0]), Spread { median: 2.5, min: 1.0, max: 4.0 });
        assert_eq!(Spread::of([7.0]), Spread { median: 7.0, min: 7.0, max: 7.0 });
    }

    #[test]
    fn ratio_uses_medians_and_per_round_range() {
        let ratio = samples(3.0).ratio(Api::StreamPut, Api::EtcdPut, CONCURRENCY_LEVELS[0], |sample| sample.per_second);
        for (found, expected) in [(ratio.median, 3.0), (ratio.min, 2.8), (ratio.max, 3.2)] {
            assert!((found - expected).abs() < 1e-9, "{ratio:?}");
        }
    }

    #[test]
    fn goals_are_met_or_missed_by_ratio() {
        let met = |factor| goals(&samples(factor)).iter().map(Goal::is_met).collect::<Vec<_>>();
        // Four goals for throughput, four for latency and one for memory.
        assert_eq!(met(16.0), [true, true, true, true, false, false, false, false, false]);
        assert_eq!(met(4.0), [false, false, false, true, false, false, false, false, false]);
        assert_eq!(met(0.5), [false, false, false, false, true, true, true, true, true]);
    }

    #[test]
    fn concurrency_levels_match_the_goals() {
        assert_eq!(CONCURRENCY_LEVELS.map(Concurrency::requests), [1024, 64, 1]);
    }
}
