//! The Rust SDK for Lockstep state machines.
//!
//! A library implements [`Machine`] and names the type in [`export!`]. Lockstep replaces the running program at any
//! time between two calls, so all state must be in the store, which [`Context`] gives access to.
//!
//! ```
//! use lockstep::{Context, Machine, Result};
//!
//! pub struct Counter;
//! lockstep::export!(Counter);
//!
//! impl Machine for Counter {
//!     fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
//!         let sum = context.get_json("sum").unwrap_or(0) + lockstep::from_json::<u64>(request)?;
//!         context.put_json("sum", &sum);
//!         Ok(lockstep::to_json(&sum))
//!     }
//! }
//!
//! let mut counter = lockstep::testing::Service::new::<Counter>();
//! assert_eq!(counter.call("2").unwrap(), "2");
//! assert_eq!(counter.call("3").unwrap(), "5");
//! ```

#![warn(missing_docs)]

#[cfg(target_family = "wasm")]
#[doc(hidden)]
pub mod abi;
mod context;
#[doc(hidden)]
pub mod encoding;
#[cfg(not(target_family = "wasm"))]
pub mod testing;

use std::any::Any;
use std::fmt::Display;

pub use context::{Context, Entries};
pub use encoding::{from_json, to_json};

/// The handlers of a state machine. An error or a panic discards the writes, events and timers of the call.
pub trait Machine {
    /// Executes a request that may change the state.
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>>;

    /// Answers a read-only request.
    fn query(_context: &Context, _request: &[u8]) -> Result<Vec<u8>> {
        reject!("the machine has no query handler")
    }

    /// Handles a timer. After an error, the timer fires again in five seconds or more.
    fn on_timer(_context: &mut Context, _name: &str) -> Result<()> {
        reject!("the machine has no on_timer handler")
    }

    /// Runs whenever this code is activated, including on an empty service. After an error, the previous code stays
    /// active.
    fn migrate(_context: &mut Context) -> Result<()> {
        Ok(())
    }
}

/// The result of a handler.
pub type Result<T> = std::result::Result<T, Rejection>;

/// An error whose bytes reach the client. The `?` operator converts every error and string to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection(pub Vec<u8>);

impl<E: Display> From<E> for Rejection {
    fn from(error: E) -> Self {
        Rejection(error.to_string().into_bytes())
    }
}

/// Returns a [`Rejection`] with a formatted message from the enclosing function.
#[macro_export]
macro_rules! reject {
    ($($format:tt)+) => {
        return ::std::result::Result::Err($crate::Rejection(::std::format!($($format)+).into_bytes()))
    };
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref().copied()).unwrap_or("no message")
}

/// Makes a [`Machine`] the one that this library exports.
#[macro_export]
macro_rules! export {
    ($machine:ty) => {
        $crate::export!(@function $machine, "apply", apply, data, length);
        $crate::export!(@function $machine, "query", query, data, length);
        $crate::export!(@function $machine, "on-timer", on_timer, data, length);
        $crate::export!(@function $machine, "migrate", migrate);
    };
    (@function $machine:ty, $name:literal, $function:ident $(, $data:ident, $length:ident)?) => {
        #[cfg(target_family = "wasm")]
        const _: () = {
            #[unsafe(export_name = $name)]
            unsafe extern "C" fn export(
                sequence: u64,
                time_ms: u64,
                seed: u64,
                version: u64,
                $($data: *mut u8, $length: usize)?
            ) -> *const usize {
                let context = $crate::abi::begin(sequence, time_ms, seed, version);
                // SAFETY: The host passes a list that it allocated with `cabi_realloc`.
                $crate::abi::$function::<$machine>(context, $(&unsafe { $crate::abi::take($data, $length) })?)
            }
        };
    };
}
