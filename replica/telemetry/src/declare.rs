//! Declares each metric once, with its name and its help text.

use std::fmt;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};

/// Defines a struct of metrics, and a function `register` that creates it.
///
/// A metric's doc comment is its help text. It starts from its default unless `=>` gives a value. Each field after
/// `with` is created by a function of the registry.
#[macro_export]
macro_rules! metrics {
    (
        $(#[$attribute:meta])*
        $struct_vis:vis struct $struct:ident {
            $($(#[doc = $help:literal])+ $vis:vis $field:ident: $type:ty = $name:literal $(=> $value:expr)?,)*
        }
        $(with { $($part_vis:vis $part:ident: $part_type:ty = $create:expr,)* })?
    ) => {
        $(#[$attribute])*
        #[derive(Debug)]
        $struct_vis struct $struct {
            $($(#[doc = $help])+ $vis $field: $type,)*
            $($($part_vis $part: $part_type,)*)?
        }

        impl $struct {
            pub(super) fn register(registry: &mut prometheus_client::registry::Registry) -> Self {
                $(
                    let $field: $type = $crate::metrics!(@value $($value)?);
                    registry.register($name, concat!($($help),+).trim_start(), $field.clone());
                )*
                $struct { $($field,)* $($($part: $create(registry),)*)? }
            }
        }
    };
    (@value) => { Default::default() };
    (@value $value:expr) => { $value };
}

/// Returns a histogram of durations from 50 µs to 6.6 s.
pub fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.000_05, 2.0, 18))
}

/// Creates a field that is not a metric.
pub fn unexported<T: Default>(_: &mut Registry) -> T {
    T::default()
}

/// Converts a count to the value of a gauge.
#[inline]
pub fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// The names and values of the labels of one series.
pub type Labels = Vec<(&'static str, String)>;

/// The series of one metric. Unlike a family, it takes values that already exist.
#[derive(Debug, Default)]
pub struct Rows(Vec<(Labels, Box<dyn Metric>)>);

impl Rows {
    /// Adds a series.
    pub fn push(&mut self, labels: Labels, value: impl Metric) {
        self.0.push((labels, Box::new(value)));
    }
}

impl EncodeMetric for Rows {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, value) in &self.0 {
            value.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        self.0.first().map_or(MetricType::Unknown, |(_, value)| value.metric_type())
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
