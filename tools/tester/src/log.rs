//! Collects what a machine logs, so that each call can be shown with its own lines.

use std::sync::{Arc, Mutex, PoisonError};

/// The number of messages that are kept for one call.
const MESSAGES_MAX: usize = 100;

/// The lines of one call. They are already escaped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Logged {
    pub messages: Vec<String>,
    /// The cause of a trap, and the source frames from the innermost.
    pub cause: Option<String>,
    pub stack: Vec<String>,
}

/// The destination of a machine's log. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Log(Arc<Mutex<Logged>>);

impl Log {
    /// Adds a message of the running call.
    pub fn message(&self, text: String) {
        self.with(|logged| {
            if logged.messages.len() < MESSAGES_MAX {
                logged.messages.push(text);
            }
        });
    }

    /// Adds the trap that has ended the running call.
    pub fn trap(&self, cause: String, stack: &[String]) {
        self.with(|logged| {
            logged.cause = Some(cause);
            logged.stack = stack.to_vec();
        });
    }

    pub(crate) fn take(&self) -> Logged {
        self.with(std::mem::take)
    }

    fn with<T>(&self, use_it: impl FnOnce(&mut Logged) -> T) -> T {
        use_it(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
