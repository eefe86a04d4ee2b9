//! Declares the resource's destinations, and runs their worker in this process, as the admin.

use std::path::PathBuf;
use std::time::Duration;

use lockstep_api::resource::Destination;
use lockstep_client::MachineError;
use lockstep_client::outbox::Outbox;
use lockstep_delivery::Worker;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::STARTUP_TIMEOUT;
use super::console::print_event;
use crate::CliError;
use crate::commands::outbox::declaration;
use crate::text::one_line;

/// The time that running attempts get when the worker stops.
const GRACE: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The delivery of one service's messages.
pub struct Delivery {
    outbox: Outbox,
    secrets: PathBuf,
    /// The destinations that this process has applied last.
    applied: Option<Vec<Destination>>,
    /// The worker stops once the sender is dropped.
    worker: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Delivery {
    pub fn new(outbox: Outbox, secrets: PathBuf) -> Self {
        Delivery { outbox, secrets, applied: None, worker: None }
    }

    /// Makes the service and the worker use these destinations.
    pub async fn apply(&mut self, destinations: &[Destination]) -> Result<(), CliError> {
        if self.applied.as_deref() == Some(destinations) {
            return Ok(());
        }
        // The leader refuses the first declaration until every member has connected to it.
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while let Err(error) = self.declare(destinations).await {
            if Instant::now() >= deadline {
                return Err(CliError::Failed(format!("failed to declare the destinations: {error}")));
            }
            sleep(RETRY_PAUSE).await;
        }
        self.stop().await;
        if !destinations.is_empty() {
            let log = |line: &str| print_event!("delivery: {}", one_line(line));
            let worker = Worker::new(self.outbox.clone(), destinations, &self.secrets, log).map_err(CliError::Usage)?;
            let (sender, stop) = oneshot::channel();
            self.worker = Some((sender, tokio::spawn(worker.run(stop, GRACE))));
        }
        self.applied = Some(destinations.to_vec());
        Ok(())
    }

    async fn declare(&self, destinations: &[Destination]) -> Result<(), MachineError> {
        let current = self.outbox.status().await?.declaration;
        let wanted = declaration(destinations, current.workers.clone());
        // A needless change would raise the feature level, which rules out a return to an older release.
        if wanted == current { Ok(()) } else { self.outbox.declare(wanted).await }
    }

    pub async fn stop(&mut self) {
        if let Some((sender, task)) = self.worker.take() {
            drop(sender);
            // A panic has already printed its message.
            let _ = task.await;
        }
    }
}
