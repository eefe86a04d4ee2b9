//! A pod that runs this binary as a client that checks its own results.
//!
//! The client prints its number of operations several times a second. It stops at SIGTERM, or prints its first error in
//! place of the number.

use std::process::ExitCode;
use std::time::Duration;

use crate::client_pod::pod;
use crate::cluster::{CLIENT_IMAGE, text};
use crate::failure::Failure;
use crate::scope::Scope;
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(200);
/// The number of operations that count as progress. The debug image needs much longer for each.
const OPERATIONS: u64 = if cfg!(debug_assertions) { 20 } else { 100 };

/// Ends the client in the pod.
pub fn exit(result: Result) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{}", error.0.replace('\n', " "));
            ExitCode::FAILURE
        }
    }
}

/// A running client.
#[derive(Debug)]
pub struct CountingPod {
    scope: Scope,
    name: &'static str,
}

impl CountingPod {
    /// Creates the pod without waiting for it.
    pub async fn start(scope: &Scope, name: &'static str, arguments: &[&str]) -> Result<Self> {
        Self::start_with(scope, name, arguments, "").await
    }

    /// Like [`Self::start`], with `more` appended to the manifest.
    pub async fn start_with(scope: &Scope, name: &'static str, arguments: &[&str], more: &str) -> Result<Self> {
        scope.apply(&pod(name, CLIENT_IMAGE, arguments, more)).await?;
        Ok(CountingPod { scope: scope.clone(), name })
    }

    /// Waits until the client has made progress.
    pub async fn until_more(&self) -> Result {
        let before = wait::until("the client's progress", WITHIN, async || self.count().await).await?;
        wait::until("more operations", WITHIN, async || {
            let now = self.count().await?;
            ensure!(now > before + OPERATIONS, "only {now} after {before}");
            Ok(())
        })
        .await
    }

    /// Stops the client, and returns its number of operations if all its checks have passed.
    pub async fn stop(self) -> Result<u64> {
        self.scope.cluster.control(&["signal", &format!("{}/{}", self.scope.namespace, self.name), "TERM"]).await?;
        let phase = wait::until("the end of the client", WITHIN, async || {
            let phase = text(&self.scope.get(&["pod", self.name]).await?, "/status/phase");
            ensure!(phase == "Succeeded" || phase == "Failed", "it is {phase}");
            Ok(phase)
        })
        .await?;
        let count = self.count().await?;
        ensure!(phase == "Succeeded", "the client failed after {count} operations");
        Ok(count)
    }

    async fn count(&self) -> Result<u64> {
        let line = self.scope.kubectl(&["logs", self.name, "--tail", "1"]).await?;
        line.trim().parse().map_err(|_| Failure(format!("the client says {:?}", line.trim())))
    }
}
