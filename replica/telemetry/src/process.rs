//! The `process_*` metrics: CPU, memory and file usage, read from `/proc` at each scrape.
//!
//! The names match those of the official Prometheus client libraries, so generic dashboards work with them.

use procfs::ProcResult;
use procfs::process::{LimitValue, Stat};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

/// The collector of the `process_*` metrics.
#[derive(Debug)]
pub(crate) struct Process;

/// One reading of `/proc`.
struct Sample {
    stat: Stat,
    open_fds: usize,
    /// The limit on open files, or `None` if unlimited.
    max_fds: Option<u64>,
    boot_seconds: u64,
}

impl Sample {
    fn now() -> ProcResult<Sample> {
        let myself = procfs::process::Process::myself()?;
        let max_fds = match myself.limits()?.max_open_files.soft_limit {
            LimitValue::Value(limit) => Some(limit),
            LimitValue::Unlimited => None,
        };
        let stat = myself.stat()?;
        let open_fds = myself.fd_count()?;
        Ok(Sample { stat, open_fds, max_fds, boot_seconds: procfs::boot_time_secs()? })
    }
}

impl Collector for Process {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        // If /proc is unreadable, omit these metrics and still serve the others.
        let Ok(sample) = Sample::now() else { return Ok(()) };
        let ticks = procfs::ticks_per_second() as f64;
        let stat = &sample.stat;
        let cpu = (stat.utime + stat.stime) as f64 / ticks;
        let start = sample.boot_seconds as f64 + stat.starttime as f64 / ticks;
        encode_metric(&mut encoder, "process_cpu_seconds", "User and system CPU time", ConstCounter::new(cpu))?;
        encode_metric(
            &mut encoder,
            "process_start_time_seconds",
            "Start time of the process in seconds since the Unix epoch",
            ConstGauge::new(start),
        )?;
        let gauges = [
            ("process_resident_memory_bytes", "Resident memory size", stat.rss.saturating_mul(procfs::page_size())),
            ("process_virtual_memory_bytes", "Virtual memory size", stat.vsize),
            ("process_threads", "Number of threads", stat.num_threads.unsigned_abs()),
            ("process_open_fds", "Open file descriptors", sample.open_fds as u64),
        ];
        let limit = sample.max_fds.map(|limit| ("process_max_fds", "Limit on open file descriptors", limit));
        for (name, help, value) in gauges.into_iter().chain(limit) {
            encode_metric(&mut encoder, name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)))?;
        }
        Ok(())
    }
}

fn encode_metric(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: impl EncodeMetric,
) -> Result<(), std::fmt::Error> {
    // The library appends a full stop to the help text of registered metrics. Match that.
    metric.encode(encoder.encode_descriptor(name, &format!("{help}."), None, metric.metric_type())?)
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    #[test]
    fn process_metrics_are_plausible() {
        let mut registry = Registry::default();
        crate::register(&mut registry, "lockstep", "1.2.3");
        let mut page = String::new();
        encode(&mut page, &registry).expect("writing to a string cannot fail");
        let value = |name: &str| -> f64 {
            let line = page.lines().find(|line| line.split(' ').next() == Some(name));
            line.and_then(|line| line.split(' ').nth(1)?.parse().ok()).unwrap_or_else(|| panic!("no {name} in\n{page}"))
        };
        assert!(value("process_resident_memory_bytes") > 4096.0);
        assert!(value("process_open_fds") >= 3.0);
        assert!(value("process_max_fds") >= value("process_open_fds"));
        assert!(value("process_threads") >= 1.0);
        assert!(value("process_cpu_seconds_total") >= 0.0);
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs_f64();
        let started = value("process_start_time_seconds");
        assert!(started <= now + 1.0 && started > now - 3600.0, "started at {started}, now {now}");
        assert!(page.contains("lockstep_build_info{version=\"1.2.3\"} 1"), "{page}");
    }
}
