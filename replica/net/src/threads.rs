//! Blocking work, and the rule that a panic in an essential thread ends the process.

use std::thread;

/// Runs blocking work on the blocking thread pool, and propagates its panic.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// A guard for essential threads. It exits the process if the thread panics.
pub struct ExitOnPanic;

impl Drop for ExitOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            let thread = thread::current();
            eprintln!("lockstep replica: thread {} panicked; exiting", thread.name().unwrap_or("<unnamed>"));
            std::process::exit(101);
        }
    }
}
