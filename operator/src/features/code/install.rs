//! The background task that fetches, uploads and activates code.

use std::time::Duration;

use futures::FutureExt;
use lockstep_client::{Activation, AdminError, Code};
use lockstep_wasm::Module;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Progress;
use super::fetch::Fetcher;
use super::problem::{Cause, Problem, quote};
use crate::cluster::admin::Admin;
use crate::cluster::error::Error;
use crate::cluster::fetch_slots::FetchSlots;
use crate::model::code::{Source, Wanted};

/// The time after which an attempt ends. The next one may use another replica, and keeps what was stored or compiled.
const TIMEOUT: Duration = Duration::from_secs(600);

/// One attempt to make code active.
pub struct Install {
    /// The code.
    pub wanted: Wanted,
    /// Where to fetch it. `None` if the service already stores it.
    pub source: Option<Source>,
    /// Reads the source.
    pub fetcher: Fetcher,
    /// The limit on concurrent fetches.
    pub slots: FetchSlots,
    /// Calls the service.
    pub admin: Admin,
}

/// A running [`Install`]. Dropping it cancels the attempt.
#[derive(Debug)]
pub struct Task {
    handle: JoinHandle<Result<(), Problem>>,
    progress: watch::Receiver<Progress>,
}

impl Task {
    /// Returns the current phase.
    pub fn progress(&self) -> Progress {
        self.progress.borrow().clone()
    }

    /// Returns the result if the attempt has ended. The task must then be dropped.
    pub fn result(&mut self) -> Option<Result<(), Problem>> {
        let joined = (&mut self.handle).now_or_never()?;
        Some(joined.unwrap_or_else(|error| Err(interrupted(error))))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

impl Install {
    /// Starts the attempt in the background.
    pub fn spawn(self) -> Task {
        let first_phase = self.source.clone().map_or(Progress::Compiling, Progress::Fetching);
        let (sender, progress) = watch::channel(first_phase);
        let handle = tokio::spawn(async move {
            let result = tokio::time::timeout(TIMEOUT, self.run(&sender)).await;
            result.unwrap_or_else(|_| Err(interrupted(format!("it took more than {} s", TIMEOUT.as_secs()))))
        });
        Task { handle, progress }
    }

    async fn run(&self, progress: &watch::Sender<Progress>) -> Result<(), Problem> {
        if let Some(source) = &self.source {
            // The slot limits the memory for files, so it is held until the upload has ended.
            let (packed, _slot) = self.slots.fetch(source, self.fetcher.fetch(source, self.wanted.id)).await;
            let mut packed = packed?;
            if matches!(self.admin, Admin::Signed(..)) {
                packed = check(source, packed).await?;
            }
            self.admin.upload_code(self.wanted.id, packed).await.map_err(|error| match error {
                Error::Replica(AdminError::Refused { code: Code::InvalidArgument, message, .. }) => {
                    Cause::CodeInvalid.because(format!("the service refused the code in {source}: {}", quote(message)))
                }
                other => call_failed(other),
            })?;
            progress.send_replace(Progress::Compiling);
        }
        self.activate().await
    }

    async fn activate(&self) -> Result<(), Problem> {
        let Wanted { id, limits, .. } = self.wanted;
        // `spawn` limits the time.
        match self.admin.activate_code(id, limits).await.map_err(call_failed)? {
            Activation::Active => Ok(()),
            Activation::CompilationFailed { message } => {
                Err(Cause::CompilationFailed.because(format!("code {id} did not compile: {}", quote(message))))
            }
            Activation::MigrationFailed { message } => Err(migration_failed(&self.wanted, message)),
            Activation::NotStored { .. } => Err(interrupted("another upload replaced the code")),
            other => Err(interrupted(format!("unexpected response {other:?}"))),
        }
    }
}

/// Returns the problem of a failed migration, which `why` describes.
pub fn migration_failed(wanted: &Wanted, why: String) -> Problem {
    Cause::MigrationFailed.because(format!(
        "code {} was not activated: {}; set another hash or other limits",
        wanted.id,
        quote(why)
    ))
}

/// Returns `packed` if it is a valid state machine. The replicas of a Byzantine service do not check an upload, and
/// would stop for good at the activation of invalid code.
async fn check(source: &Source, packed: Vec<u8>) -> Result<Vec<u8>, Problem> {
    let checked = tokio::task::spawn_blocking(move || Module::from_file(&packed).map(|_| packed));
    let invalid = |error| Cause::CodeInvalid.because(format!("the code in {source} is invalid: {}", quote(error)));
    checked.await.map_err(interrupted)?.map_err(invalid)
}

fn call_failed(error: Error) -> Problem {
    let Error::Replica(error) = error else { return interrupted(error) };
    // The address is left out, because each attempt may call another replica.
    match error {
        AdminError::Unreachable { reason, .. } => interrupted(format!("the replica does not respond: {reason}")),
        AdminError::Refused { message: why, .. } | AdminError::Other { reason: why, .. } => interrupted(why),
    }
}

fn interrupted(why: impl ToString) -> Problem {
    Cause::Interrupted.because(format!("the upload or activation did not finish and will be retried: {}", quote(why)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn file_that_is_no_state_machine_is_refused() {
        let key = serde_json::from_value(serde_json::json!({"name": "code", "key": "bank.wasm"})).expect("a key");
        let problem = check(&Source::ConfigMap(key), b"not a component".to_vec()).await.expect_err("it is invalid");
        assert_eq!(problem.cause, Cause::CodeInvalid, "{}", problem.message);
    }
}
