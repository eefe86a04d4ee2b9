//! Declares each metric once, with its name and its help text.

use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Defines a struct of metrics, and a function `register` that creates it.
///
/// A metric's doc comment is its help text. It starts from its default unless `=>` gives a value. Each field after
/// `with` is created by a function of the registry.
macro_rules! metrics {
    (
        $(#[$attribute:meta])*
        $struct:ident {
            $($(#[doc = $help:literal])+ $vis:vis $field:ident: $type:ty = $name:literal $(=> $value:expr)?,)*
        }
        $(with { $($part_vis:vis $part:ident: $part_type:ty = $create:expr,)* })?
    ) => {
        $(#[$attribute])*
        #[derive(Debug)]
        pub(crate) struct $struct {
            $($vis $field: $type,)*
            $($($part_vis $part: $part_type,)*)?
        }

        impl $struct {
            pub(super) fn register(registry: &mut prometheus_client::registry::Registry) -> Self {
                $(
                    let $field: $type = metrics!(@value $($value)?);
                    registry.register($name, concat!($($help),+).trim_start(), $field.clone());
                )*
                $struct { $($field,)* $($($part: $create(registry),)*)? }
            }
        }
    };
    (@value) => { Default::default() };
    (@value $value:expr) => { $value };
}

pub(super) use metrics;

/// Returns a histogram of durations from 50 µs to 6.6 s.
pub(super) fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.000_05, 2.0, 18))
}

/// Creates a field that is not a metric.
pub(super) fn unexported<T: Default>(_: &mut Registry) -> T {
    T::default()
}
