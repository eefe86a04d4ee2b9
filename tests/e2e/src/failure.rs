//! The error type of the tests: a message that says why a test failed or why a condition is not met yet.

use std::error::Error;
use std::fmt;

/// A failure message.
#[derive(Clone, Debug)]
pub struct Failure(pub String);

/// The result of a test step.
pub type Result<T = ()> = std::result::Result<T, Failure>;

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<E: Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Failure(error.to_string())
    }
}

/// Returns a [`Failure`] with a formatted message.
#[macro_export]
macro_rules! fail {
    ($($text:tt)*) => {
        return Err($crate::failure::Failure(format!($($text)*)))
    };
}

/// Fails with a formatted message unless the condition holds.
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($text:tt)*) => {
        if !$condition {
            $crate::fail!($($text)*);
        }
    };
}
