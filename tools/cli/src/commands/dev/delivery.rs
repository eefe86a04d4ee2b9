//! Declares the resource's destinations, and runs their worker in this process, as the admin.
//!
//! During a change of the code, the destinations follow the same [`transition`] as on Kubernetes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_api::resource::Destination;
use lockstep_api::transition::{self, Transition};
use lockstep_client::outbox::Outbox;
use lockstep_delivery::Worker;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::STARTUP_TIMEOUT;
use super::console::print_event;
use super::fleet::while_members_connect;
use crate::CliError;
use crate::commands::outbox::declaration;
use crate::local::directory::{PROVEN_DESTINATIONS, replace_file};
use crate::text::one_line;

/// The time that running attempts get when the worker stops.
const GRACE: Duration = Duration::from_secs(2);

/// The delivery of one service's messages.
pub struct Delivery {
    outbox: Outbox,
    secrets: PathBuf,
    /// The service's directory, which has the [`PROVEN_DESTINATIONS`].
    directory: PathBuf,
    /// The destinations that this process has applied last.
    applied: Option<Vec<Destination>>,
    /// The worker stops once the sender is dropped.
    worker: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Delivery {
    pub fn new(outbox: Outbox, secrets: PathBuf, directory: &Path) -> Self {
        Delivery { outbox, secrets, directory: directory.to_owned(), applied: None, worker: None }
    }

    /// Puts in force what both the active code and the code of a resource with the `wanted` destinations need.
    pub async fn begin_transition(&mut self, wanted: &[Destination]) -> Result<(), CliError> {
        let (in_force, transition) = transition::between(&self.proven(), wanted);
        self.apply(&in_force).await?;
        if transition == Transition::Overfull {
            return Err(CliError::Usage(transition::overfull_message()));
        }
        Ok(())
    }

    /// Puts exactly the `wanted` destinations in force, because no other code than that of their resource is active.
    pub async fn complete_transition(&mut self, wanted: &[Destination]) -> Result<(), CliError> {
        self.apply(wanted).await?;
        if self.proven() == wanted {
            return Ok(());
        }
        replace_file(&self.directory, PROVEN_DESTINATIONS, &json!(wanted).to_string()).map_err(|error| {
            CliError::Failed(format!("failed to record the destinations in {}: {error}", self.directory.display()))
        })
    }

    /// Returns the destinations of the last resource whose code was active. A directory without the record has none.
    fn proven(&self) -> Vec<Destination> {
        let record = fs::read(self.directory.join(PROVEN_DESTINATIONS)).unwrap_or_default();
        serde_json::from_slice(&record).unwrap_or_default()
    }

    /// Makes the service and the worker use these destinations.
    async fn apply(&mut self, destinations: &[Destination]) -> Result<(), CliError> {
        if self.applied.as_deref() == Some(destinations) {
            return Ok(());
        }
        // The steps that can fail come first, so that a failure leaves the old worker running.
        let log = |line: &str| print_event!("delivery: {}", one_line(line));
        let worker = Worker::new(self.outbox.clone(), destinations, &self.secrets, log).map_err(CliError::Usage)?;
        let declared = while_members_connect(STARTUP_TIMEOUT, || self.declare(destinations)).await;
        declared.map_err(|error| CliError::Failed(format!("failed to declare the destinations: {error}")))?;

        self.stop().await;
        if !destinations.is_empty() {
            let (sender, stop) = oneshot::channel();
            self.worker = Some((sender, tokio::spawn(worker.run(stop, GRACE))));
        }
        self.applied = Some(destinations.to_vec());
        Ok(())
    }

    async fn declare(&self, destinations: &[Destination]) -> Result<(), CliError> {
        let current = self.outbox.status().await?.declaration;
        let wanted = declaration(destinations, current.workers.clone());
        // A needless change would raise the feature level, which rules out a return to an older release.
        if wanted != current {
            self.outbox.declare(wanted).await?;
        }
        Ok(())
    }

    pub async fn stop(&mut self) {
        if let Some((sender, task)) = self.worker.take() {
            drop(sender);
            // A panic has already printed its message.
            let _ = task.await;
        }
    }
}
