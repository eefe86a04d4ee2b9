//! Holds calls back or refuses them while this replica cannot serve. No call that fails here has been executed.
//!
//! A starting etcd completes no connection, and a removed one exits, so clients use another member. This replica must
//! accept connections, because it answers status calls on the same port. It gets the same effect this way:
//!
//! - etcd's Go client spreads its calls over all connected members. It soon gets an error that it retries on the next.
//! - Other clients rarely retry, so their calls wait for a start or an election. They fail once that has taken too
//!   long, because another replica may serve.

use std::time::Duration;

use bytes::Bytes;
use lockstep_consensus::Standing;
use lockstep_etcd::{Error, Operation, pb};
use lockstep_replica_ingress::replica::{Running, Stage, Summary};
use lockstep_replica_port::etcd::{is_status, is_stream};
use tokio::time::sleep;
use tonic::Status;

use super::kv::is_serializable;
use super::methods::decode;
use super::{Call, EtcdApi};

/// The metadata entry that etcd's Go client sends with every call.
pub(super) const GO_CLIENT: &str = "client-api-version";
/// That client makes a hundred attempts. If each waits for this part of the remaining time, they last for nine tenths
/// of its timeout or more.
const GO_PARTS: u32 = 40;
/// The longest wait of an attempt while this replica looks for a leader.
const GO_ELECTION_WAIT_MAX: Duration = Duration::from_millis(250);
/// The same in all other cases. The other members probably serve then.
const GO_WAIT_MAX: Duration = Duration::from_millis(50);
/// The error after which the client repeats any unary call. It takes this text to mean that the call was never sent.
const GO_NOT_SENT: &str = "there is no connection available";
/// The longest wait of another client's call for this replica's start, as long as etcd's timeout for a request. For
/// this long, a new process also expects its peers, which rarely return together after an outage of all.
const START_WAIT_MAX: Duration = Duration::from_secs(7);
/// The size up to which a transaction is decoded here, where its operations are not charged.
const TXN_BYTES_MAX: usize = 16 << 10;

/// Returns whether the replica's state follows the log. Even the response to a write is rendered from it.
#[inline]
fn has_live_state(summary: &Summary) -> bool {
    !summary.is_rebuilding && !summary.is_halted && !summary.refuses_reads && summary.standing != Standing::Removed
}

#[inline]
fn serves(summary: &Summary) -> bool {
    summary.leader.is_some() && has_live_state(summary)
}

/// Returns whether a unary call asks only for this replica's own state, however old that is.
fn is_local(path: &str, request: &Bytes) -> bool {
    match path.rsplit('/').next().unwrap_or_default() {
        "Range" => decode(request.clone()).is_ok_and(|range: pb::RangeRequest| range.serializable),
        "Txn" if request.len() <= TXN_BYTES_MAX => {
            decode(request.clone()).is_ok_and(|txn| is_serializable(&Operation::RequestTxn(txn)))
        }
        "MemberList" => decode(request.clone()).is_ok_and(|list: pb::MemberListRequest| !list.linearizable),
        "Alarm" | "Defragment" | "Hash" | "HashKV" => true,
        _ => false,
    }
}

impl EtcdApi {
    fn summary(&self) -> Option<Summary> {
        self.ingress.running().map(|running| *running.published.summary.borrow())
    }

    /// Returns whether calls can skip [`Call::admit`].
    #[inline]
    pub(super) fn admits_all(&self) -> bool {
        self.ingress.running().is_some_and(|running| serves(&running.published.summary.borrow()))
    }
}

impl Call {
    /// Waits until this replica can serve a call. `request` is `None` for a stream.
    pub(super) async fn admit(&self, path: &str, request: Option<&Bytes>) -> Result<(), Status> {
        let api = &self.api;
        let ingress = &api.ingress;
        if is_status(path) || (ingress.running().is_some() && !api.has_machine()) {
            return Ok(());
        }

        let is_starting = api.leadership.is_starting();
        if let Some(summary) = api.summary()
            && !is_starting
            && summary.standing != Standing::Removed
        {
            // Streams and the calls with `hasleader` have their own rules for a lost leader.
            let has_own_rules = request.is_none() || (self.needs_leader && has_live_state(&summary));
            if has_own_rules || request.is_some_and(|request| is_local(path, request)) {
                return Ok(());
            }
        }

        let is_write =
            matches!(path.rsplit('/').next(), Some("Put" | "DeleteRange" | "Txn" | "LeaseGrant" | "LeaseRevoke"));
        if is_write {
            api.held_writes.inc();
        }
        let will_never_serve = ingress.settings.is_retired || ingress.running().is_some_and(Running::is_removed);
        if api.has_machine() && !will_never_serve && self.wait_until_serving(path, is_starting).await {
            return Ok(());
        }
        Err(self.refusal(path, is_starting))
    }

    /// Returns false if the client should rather try another replica.
    async fn wait_until_serving(&self, path: &str, is_starting: bool) -> bool {
        let ingress = &self.api.ingress;
        // Not even the Go client repeats these.
        let is_repeated =
            self.is_go_client && !matches!(path.rsplit('/').next(), Some("RangeStream" | "Snapshot" | "Observe"));
        let seeks_leader = ingress.running().is_some() && !self.api.has_leader();
        let wait_max = match (is_repeated, seeks_leader) {
            (true, true) => GO_ELECTION_WAIT_MAX.min(self.timeout / GO_PARTS),
            (true, false) => GO_WAIT_MAX.min(self.timeout / GO_PARTS),
            (false, true) => self.timeout,
            (false, false) => START_WAIT_MAX.min(self.timeout),
        };

        let is_hopeless = |summary: &Summary| {
            // The Go client always waits, or it would use up its attempts early in an outage of all replicas.
            if is_repeated {
                return false;
            }
            let expects_peers = is_starting && ingress.uptime() < START_WAIT_MAX;
            let is_cut_off = summary.is_cut_off && !expects_peers;
            let has_lost_state = !is_starting && !has_live_state(summary);
            is_cut_off || summary.is_halted || has_lost_state
        };
        let decided = async {
            ingress.started().await;
            let mut summaries = ingress.running()?.published.summary.clone();
            let summary = summaries.wait_for(|summary| serves(summary) || is_hopeless(summary)).await.ok()?;
            Some(serves(&summary))
        };
        tokio::select! {
            is_serving = decided => is_serving == Some(true),
            () = sleep(wait_max) => false,
            () = ingress.reached(Stage::Draining) => false,
        }
    }

    /// Returns the error for a call that is not admitted.
    fn refusal(&self, path: &str, is_starting: bool) -> Status {
        // The Go client repeats these reads after any text, so they can name the cause.
        let is_read = matches!(path.rsplit('/').next(), Some("Range" | "MemberList" | "HashKV"));
        if self.is_go_client && !is_read && !is_stream(path) {
            return Status::unavailable(GO_NOT_SENT);
        }

        let running = match self.api.running() {
            Ok(running) => running,
            Err(refusal) => return refusal,
        };
        if self.api.has_leader() && !running.published.summary.borrow().is_rebuilding {
            return Status::unavailable("lockstep: this replica has no current state; retry, or try another replica");
        }
        let cause = if self.api.has_leader() {
            ""
        } else if is_starting {
            ", and has found no leader since it started"
        } else {
            return Error::NoLeader.into();
        };
        Status::unavailable(format!(
            "lockstep: this replica is rebuilding its state{cause}; retry, or try another replica"
        ))
    }
}
