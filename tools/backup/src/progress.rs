//! Reports the progress of long operations.

use std::sync::Arc;

type Callback = dyn Fn(&'static str, u64, u64) + Send + Sync;

/// A receiver of progress. The default discards it.
#[derive(Clone, Default)]
pub struct Progress(Option<Arc<Callback>>);

impl Progress {
    /// Passes each activity to `callback`, with the units that are done and their total. The total is 0 if it is
    /// unknown.
    pub fn new(callback: impl Fn(&'static str, u64, u64) + Send + Sync + 'static) -> Self {
        Progress(Some(Arc::new(callback)))
    }

    /// Reports that `done` of `total` units of an activity are complete.
    pub fn report(&self, activity: &'static str, done: u64, total: u64) {
        if let Some(callback) = &self.0 {
            callback(activity, done, total);
        }
    }
}
