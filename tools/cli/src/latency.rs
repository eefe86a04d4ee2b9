//! A latency histogram, shared by `bench` and `load`.

use std::time::Duration;

use hdrhistogram::Histogram;

/// Latencies are recorded in microseconds, up to one hour, with three significant digits.
const MICROS_MAX: u64 = 3_600_000_000;
const DIGITS: u8 = 3;

/// A histogram of latencies, with the exact maximum.
#[derive(Clone, Debug)]
pub struct Latencies {
    micros: Histogram<u64>,
    max: Duration,
}

impl Default for Latencies {
    fn default() -> Self {
        let micros = Histogram::new_with_bounds(1, MICROS_MAX, DIGITS).expect("the bounds are in order");
        Latencies { micros, max: Duration::ZERO }
    }
}

impl Latencies {
    /// Records one latency.
    pub fn add(&mut self, latency: Duration) {
        self.micros.saturating_record(u64::try_from(latency.as_micros()).unwrap_or(MICROS_MAX));
        self.max = self.max.max(latency);
    }

    /// Returns the number of recorded latencies.
    pub fn count(&self) -> u64 {
        self.micros.len()
    }

    /// Returns a quantile in milliseconds, or 0 if the histogram is empty.
    pub fn quantile(&self, quantile: f64) -> f64 {
        // The histogram rounds up, so cap the result at the exact maximum.
        (self.micros.value_at_quantile(quantile) as f64 / 1e3).min(self.max())
    }

    /// Returns the maximum in milliseconds.
    pub fn max(&self) -> f64 {
        self.max.as_secs_f64() * 1e3
    }

    /// Returns the union of two histograms.
    pub fn plus(&self, other: &Latencies) -> Latencies {
        let mut micros = self.micros.clone();
        micros += &other.micros;
        Latencies { micros, max: self.max.max(other.max) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_quantiles_are_close() {
        let mut histogram = Latencies::default();
        for micros in 1..=100_000u64 {
            histogram.add(Duration::from_micros(micros));
        }
        let close = |found: f64, expected: f64| (found - expected).abs() < expected * 0.04;
        assert!(close(histogram.quantile(0.5), 50.0), "{}", histogram.quantile(0.5));
        assert!(close(histogram.quantile(0.99), 99.0), "{}", histogram.quantile(0.99));
        assert_eq!(Latencies::default().quantile(0.5), 0.0);
    }
}
