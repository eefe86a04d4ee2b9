//! Holds calls back until this replica has loaded its state and found its first leader.
//!
//! A starting etcd completes no connection, so a client waits for it or uses another member, and sees no error. This
//! replica must accept connections, because it answers status calls on the same port. It gets the same effect this way:
//!
//! - etcd's Go client spreads its calls over all connected members. It soon gets an error that it retries on the next.
//! - Other clients rarely retry, so their calls wait for as long as any call may take.
//! - A lock waits for as long as its client does.

use tokio::time::sleep;
use tonic::Status;

use super::{Call, is_status};
use crate::runtime::process::Stage;

/// The metadata entry that etcd's Go client sends with every call.
pub(super) const GO_CLIENT: &str = "client-api-version";
/// That client makes a hundred attempts. If each waits for this part of the remaining time, they last until the
/// deadline even where there is no other member.
const GO_PARTS: u32 = 40;
/// The error after which it repeats a write. It takes this text to mean that the write was never sent.
const GO_NOT_SENT: &str = "there is no connection available";

impl Call {
    /// Waits for the end of the start. After an error, nothing has been executed.
    pub(super) async fn await_start(&self, path: &str) -> Result<(), Status> {
        let (api, process) = (&self.api, &self.api.ingress.process);
        if is_status(path) || (process.running().is_some() && !api.has_machine()) {
            return Ok(());
        }
        if api.has_machine() && process.startup_identity.retired.is_none() {
            let is_lock = matches!(path, "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign");
            let patience = if self.is_go_client { self.timeout / GO_PARTS } else { self.timeout };
            tokio::select! {
                () = api.leadership.started() => return Ok(()),
                () = sleep(patience), if !is_lock => {}
                () = process.reached(Stage::Draining) => {}
            }
        }
        let method = path.strip_prefix("/etcdserverpb.KV/");
        if self.is_go_client && matches!(method, Some("Put" | "DeleteRange" | "Txn" | "Compact")) {
            return Err(Status::unavailable(GO_NOT_SENT));
        }
        api.running()?;
        let cause = if api.has_leader() { "" } else { ", and has found no leader since it started" };
        Err(Status::unavailable(format!(
            "lockstep: this replica is rebuilding its state{cause}; retry, or try another replica"
        )))
    }
}
