//! Holds calls back until this replica has loaded its state and found its first leader.
//!
//! A starting etcd completes no connection, so a client waits for it or uses another member, and sees no error. This
//! replica must accept connections, because it answers status calls on the same port. It gets the same effect this way:
//!
//! - etcd's Go client spreads its calls over all connected members. It soon gets an error that it retries on the next.
//! - Other clients rarely retry, so their calls wait for as long as any call may take.
//! - Their locks wait for as long as they do.

use std::time::Duration;

use lockstep_replica_ingress::replica::Stage;
use lockstep_replica_port::etcd::{is_status, is_stream};
use tokio::time::sleep;
use tonic::Status;

use super::Call;

/// The metadata entry that etcd's Go client sends with every call.
pub(super) const GO_CLIENT: &str = "client-api-version";
/// That client makes a hundred attempts. If each waits for this part of the remaining time, they last for nine tenths
/// of its timeout or more.
const GO_PARTS: u32 = 40;
/// The longest wait of an attempt unless this replica looks for a leader. The other members probably serve then.
const GO_WAIT_MAX: Duration = Duration::from_millis(50);
/// The error after which the client repeats any unary call. It takes this text to mean that the call was never sent.
const GO_NOT_SENT: &str = "there is no connection available";

impl Call {
    /// Returns how long a call waits for the start, unless it waits for as long as its client does.
    fn wait_max(&self, path: &str) -> Option<Duration> {
        let seeks_leader = self.api.ingress.running().is_some() && !self.api.has_leader();
        match path {
            // Not even the Go client repeats these.
            "/etcdserverpb.KV/RangeStream"
            | "/etcdserverpb.Maintenance/Snapshot"
            | "/v3electionpb.Election/Observe" => Some(self.timeout),
            _ if self.is_go_client && seeks_leader => Some(self.timeout / GO_PARTS),
            _ if self.is_go_client => Some(GO_WAIT_MAX.min(self.timeout / GO_PARTS)),
            "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign" => None,
            _ => Some(self.timeout),
        }
    }

    /// Waits for the end of the start. After an error, nothing has been executed.
    pub(super) async fn await_start(&self, path: &str) -> Result<(), Status> {
        let (api, ingress) = (&self.api, &self.api.ingress);
        if is_status(path) || (ingress.running().is_some() && !api.has_machine()) {
            return Ok(());
        }
        if api.has_machine() && !ingress.settings.is_retired {
            let wait_max = self.wait_max(path);
            tokio::select! {
                () = api.leadership.started() => return Ok(()),
                () = sleep(wait_max.unwrap_or_default()), if wait_max.is_some() => {}
                () = ingress.reached(Stage::Draining) => {}
            }
        }
        // The Go client repeats these reads after any text, so they can name the cause.
        let is_read = matches!(path.rsplit('/').next(), Some("Range" | "MemberList" | "HashKV"));
        if self.is_go_client && !is_read && !is_stream(path) {
            return Err(Status::unavailable(GO_NOT_SENT));
        }
        api.running()?;
        let cause = if api.has_leader() { "" } else { ", and has found no leader since it started" };
        Err(Status::unavailable(format!(
            "lockstep: this replica is rebuilding its state{cause}; retry, or try another replica"
        )))
    }
}
