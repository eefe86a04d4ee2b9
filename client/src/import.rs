//! The admin call that imports a state into a new service. `lockstep-backup` builds every restore on it.

use std::time::Duration;

use lockstep_types::{Command, ImportReply, ImportStep, ServiceId};
use lockstep_wire::v1::admin_client;
use lockstep_wire::{convert, v1};

use crate::{AdminClient, AdminError};

/// The default timeout of [`AdminClient::import`], which transfers and commits up to 2 MiB.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);

impl AdminClient {
    /// Commits up to eight steps of an import in order. Returns the service's id and one reply for each step. Any
    /// replica accepts the call. Idempotent.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `FailedPrecondition` if the replica does not belong to `service`.
    pub async fn import(
        &self,
        service: Option<ServiceId>,
        steps: &[ImportStep],
    ) -> Result<(ServiceId, Vec<ImportReply>), AdminError> {
        let service_id = service.map(|id| convert::id_bytes(id.as_bytes())).unwrap_or_default();
        let requests = steps.iter().map(|step| v1::ImportRequest {
            service_id: service_id.clone(),
            command: Command::Import(step.clone()).encode(),
        });
        let request = self.authorized(tokio_stream::iter(requests.collect::<Vec<_>>()));
        let mut client = admin_client::AdminClient::new(self.channel.clone());
        let response = self.call(IMPORT_TIMEOUT, client.import(request)).await?;

        let invalid = || self.other("invalid response to an import".to_owned());
        let Ok(Some(service)) = convert::service_id("service_id", &response.service_id) else { return Err(invalid()) };
        let replies: Option<Vec<_>> = response.replies.iter().map(|reply| ImportReply::decode(reply).ok()).collect();
        match replies {
            Some(replies) if replies.len() == steps.len() => Ok((service, replies)),
            _ => Err(invalid()),
        }
    }
}
