//! The queue behind locks and elections. Its keys are those of etcd's `clientv3/concurrency`, so both can share a name.
//!
//! Each waiter has the key `NAME/LEASE`, with the lease id in hexadecimal. The key with the lowest `create_revision` is
//! first. A waiter watches only the key just ahead of its own, so a release wakes one waiter.
//!
//! ```text
//! key      create_revision
//! job/7f   12                holds the lock `job`
//! job/2a   15                watches job/7f
//! job/c4   19                watches job/2a
//! ```
//!
//! If `job/2a` is deleted, the waiter of `job/c4` reads the queue again and goes on to watch `job/7f`.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use lockstep_etcd::limits::KEY_BYTES_MAX;
use lockstep_etcd::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use lockstep_etcd::pb::event::EventType;
use lockstep_etcd::pb::range_request::{SortOrder, SortTarget};
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_etcd::{Error, Operation, Response, pb};
use lockstep_replica_ingress::replica::Stage;
use lockstep_replica_net::budget::{Charge, Pool};
use lockstep_replica_port::Wait;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;

use super::leadership::is_outage;
use super::methods::{decode, encode};
use super::{Call, Messages};

/// The TTL in seconds of the lease for a waiter that names none, as in etcd.
const DEFAULT_TTL: i64 = 60;
/// The time for adding or removing a waiter's key. Both outlive a cancelled call, so its deadline does not apply.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a waiter reads again after it has reached no leader.
const OUTAGE_PAUSE: Duration = Duration::from_millis(100);
/// The memory of the task that adds or removes a key, apart from the key and the value.
const TASK_BYTES: usize = 8 << 10;

/// The keys of one lock or election.
#[derive(Clone)]
pub(super) struct Queue {
    pub prefix: Bytes,
    pub end: Bytes,
}

impl Queue {
    pub fn named(name: &[u8]) -> Result<Self, Error> {
        if name.len() >= KEY_BYTES_MAX {
            return Err(Error::KeyTooLarge);
        }
        // `0` follows `/`.
        Ok(Queue { prefix: [name, b"/"].concat().into(), end: [name, b"0"].concat().into() })
    }

    /// Returns the request for the first key.
    pub fn first(&self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end.clone(),
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            limit: 1,
            ..Default::default()
        }
    }

    /// Returns the request for the key just ahead of the one that was created at a revision.
    fn ahead_of(&self, created: i64) -> pb::RangeRequest {
        let sort_order = SortOrder::Descend.into();
        pb::RangeRequest { sort_order, max_create_revision: created - 1, keys_only: true, ..self.first() }
    }

    /// Returns the transaction that undoes a cancelled attempt, which wrote its key at the revision `written`.
    ///
    /// Attempts with the same lease share the key, and can commit in any order. The transaction must never delete a key
    /// for which another attempt has reported success.
    fn withdrawal(&self, key: &Bytes, created: i64, written: i64) -> pb::TxnRequest {
        let mut undo = delete(key);
        let has_earlier_attempt = created < written;
        if has_earlier_attempt {
            // An earlier attempt has reported success only if no older key is left.
            let is_first = pb::Compare {
                range_end: self.end.clone(),
                result: CompareResult::Greater.into(),
                ..equals(&self.prefix, CompareTarget::Create, TargetUnion::CreateRevision(created - 1))
            };
            let failure = vec![request_op(undo)];
            undo = Operation::RequestTxn(pb::TxnRequest { compare: vec![is_first], success: Vec::new(), failure });
        }
        // A later attempt has changed `mod_revision`.
        let unchanged = equals(key, CompareTarget::Mod, TargetUnion::ModRevision(written));
        pb::TxnRequest { compare: vec![unchanged], success: vec![request_op(undo)], failure: Vec::new() }
    }
}

/// A waiter's key.
pub(super) struct Place {
    pub key: Bytes,
    pub lease: i64,
    pub created: i64,
    /// The header of the latest response that has shown the key.
    pub header: Option<pb::ResponseHeader>,
}

/// The waiters that may have a key which their clients do not know of. Each holds a receiver.
#[derive(Default)]
pub(super) struct Waiters(watch::Sender<()>);

impl Waiters {
    /// Waits until there is none. A key that a stopped replica has left behind would get the lock and keep it.
    pub async fn gone(&self) {
        self.0.closed().await;
    }
}

/// What the tasks of a waiter hold.
struct Holdings {
    charge: Charge,
    _counted: watch::Receiver<()>,
}

/// Removes a waiter's key when it is dropped, unless it has been disarmed.
struct Withdrawal(Option<(Call, pb::TxnRequest, Holdings)>);

impl Withdrawal {
    /// Keeps the key.
    fn disarm(&mut self) {
        self.0 = None;
    }

    /// Moves the waiter's memory to the pool for watches, so that it is not missing for the call that ends the wait.
    fn charge_as_lasting(&mut self) -> Result<(), Status> {
        if let Some((call, _, Holdings { charge, .. })) = &mut self.0 {
            *charge = call.account.admit(Pool::Watches, charge.bytes()).map_err(|_| Wait::refusal())?;
        }
        Ok(())
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        let Some((call, delete, holdings)) = self.0.take() else { return };
        // A call can also be dropped with its runtime, at exit.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            let _holdings = holdings;
            // The key outlasts an outage, because leases do not run out meanwhile.
            while let Err(error) = call.txn(delete.clone()).await {
                if !is_outage(&error) {
                    tracing::debug!(%error, "could not remove a waiter's key; it ends with its lease");
                    return;
                }
                sleep(OUTAGE_PAUSE).await;
            }
        });
    }
}

impl Call {
    /// Joins a queue and waits to be first. Returns `None` if the key is deleted before that. If the call fails or is
    /// cancelled, the key is removed.
    pub(super) async fn wait_in(&self, queue: &Queue, lease: i64, value: Bytes) -> Result<Option<Place>, Status> {
        let lease =
            if lease == 0 { self.grant(pb::LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 }).await?.id } else { lease };
        let sign = if lease < 0 { "-" } else { "" };
        let key: Bytes = [&*queue.prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into();
        let charge = self.account.charge(Pool::Calls, TASK_BYTES + key.len() + value.len())?;
        let holdings = Holdings { charge, _counted: self.api.waiters.0.subscribe() };
        let put = pb::PutRequest { key, value, lease, prev_kv: true, ..Default::default() };

        // A write outlives a cancelled call. The task does too, and then drops the withdrawal.
        let detached = Call { timeout: DETACHED_TIMEOUT, wait: None, ..self.clone() };
        let joining = detached.join(put, queue.clone(), holdings);
        let (mut place, mut is_first, mut withdrawal) = tokio::spawn(joining).await.map_err(|_| Error::Stopped)??;

        if !is_first {
            withdrawal.charge_as_lasting()?;
            // As in etcd, `hasleader` concerns only the arrival of a unary call.
            let waiter = Call { needs_leader: false, ..self.clone() };
            is_first = tokio::select! {
                biased;
                () = self.api.ingress.reached(Stage::Draining) => return Err(Error::Stopped.into()),
                is_first = waiter.wait_until_first(queue, &mut place) => is_first?,
            };
        }
        withdrawal.disarm();
        Ok(is_first.then_some(place))
    }

    /// Puts a waiter's key, and returns whether it is first. A key that exists already keeps its place.
    async fn join(
        self,
        put: pb::PutRequest,
        queue: Queue,
        holdings: Holdings,
    ) -> Result<(Place, bool, Withdrawal), Status> {
        let key = put.key.clone();
        let lease = put.lease;
        let first = pb::RangeRequest { keys_only: true, ..queue.first() };
        let success = vec![request_op(Operation::RequestPut(put)), request_op(Operation::RequestRange(first))];
        let response = self.txn(pb::TxnRequest { success, ..Default::default() }).await?;

        let written = response.header.map_or(0, |header| header.revision);
        let created = match response.responses.first().and_then(|put| put.response.as_ref()) {
            Some(Response::ResponsePut(pb::PutResponse { prev_kv: Some(previous), .. })) => previous.create_revision,
            _ => written,
        };
        let is_first = key_read_by(&response).is_some_and(|first| first.key == key);
        let undo = queue.withdrawal(&key, created, written);
        let withdrawal = Withdrawal(Some((self, undo, holdings)));
        Ok((Place { key, lease, created, header: response.header }, is_first, withdrawal))
    }

    /// Waits until no key is ahead. Returns false if the waiter's own key is gone.
    async fn wait_until_first(&self, queue: &Queue, place: &mut Place) -> Result<bool, Status> {
        loop {
            let ahead = Operation::RequestRange(queue.ahead_of(place.created));
            let response = match self.if_created(&place.key, place.created, ahead).await {
                Err(status) if is_outage(&status) => {
                    sleep(OUTAGE_PAUSE).await;
                    continue;
                }
                response => response?,
            };
            place.header = response.header;
            // Either no key is ahead, or the comparison has failed because the waiter's own key is gone.
            let Some(ahead) = key_read_by(&response) else { return Ok(response.succeeded) };

            // Wait for the delete of that key, or for a compaction that may hide it. Then look again, because an even
            // older key may remain.
            let mut events = self.events_after(response.header, ahead.key.clone(), Bytes::new()).await?;
            while let Some(event) = events.next().await? {
                if event.r#type() == EventType::Delete {
                    break;
                }
            }
        }
    }

    /// Executes an operation if a key exists and was created at this revision.
    pub(super) async fn if_created(
        &self,
        key: &Bytes,
        revision: i64,
        operation: Operation,
    ) -> Result<pb::TxnResponse, Status> {
        let compare = vec![equals(key, CompareTarget::Create, TargetUnion::CreateRevision(revision))];
        self.txn(pb::TxnRequest { compare, success: vec![request_op(operation)], failure: Vec::new() }).await
    }

    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        match Box::pin(self.operation(Operation::RequestTxn(request))).await? {
            Response::ResponseTxn(response) => Ok(response),
            _ => Err(Status::internal("lockstep: unexpected response to a transaction")),
        }
    }

    /// Watches a range from the revision after a response.
    pub(super) async fn events_after(
        &self,
        header: Option<pb::ResponseHeader>,
        key: Bytes,
        range_end: Bytes,
    ) -> Result<Events, Status> {
        let start_revision = header.map_or(0, |header| header.revision) + 1;
        let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request = encode(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let requests = stream::iter([Ok(request)]).chain(stream::pending()).boxed();
        let responses = Box::pin(self.clone().stream("/etcdserverpb.Watch/Watch", requests)).await?;
        Ok(Events { responses, received: Vec::new().into_iter() })
    }
}

/// The events of one watch.
pub(super) struct Events {
    responses: Messages,
    received: std::vec::IntoIter<pb::Event>,
}

impl Events {
    /// Returns `None` if the next event has been compacted. The caller must then read the keys again.
    pub async fn next(&mut self) -> Result<Option<pb::Event>, Status> {
        loop {
            if let Some(event) = self.received.next() {
                return Ok(Some(event));
            }
            let message = self.responses.next().await.ok_or(Error::Stopped)??;
            let response: pb::WatchResponse = decode(message)?;
            if response.compact_revision > 0 {
                return Ok(None);
            }
            if response.canceled {
                return Err(Status::unavailable(response.cancel_reason));
            }
            self.received = response.events.into_iter();
        }
    }
}

pub(super) fn delete(key: &Bytes) -> Operation {
    Operation::RequestDeleteRange(pb::DeleteRangeRequest { key: key.clone(), ..Default::default() })
}

fn request_op(operation: Operation) -> pb::RequestOp {
    pb::RequestOp { request: Some(operation) }
}

fn equals(key: &Bytes, target: CompareTarget, value: TargetUnion) -> pb::Compare {
    pb::Compare {
        key: key.clone(),
        range_end: Bytes::new(),
        target: target.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(value),
    }
}

/// Returns the key that a transaction's last operation has read.
fn key_read_by(response: &pb::TxnResponse) -> Option<&pb::KeyValue> {
    match response.responses.last()?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lockstep_etcd::{Budget, Etcd, KeyRange, Position, Request, View};
    use lockstep_machine::Sandbox;

    use super::*;

    /// Returns whether the key `lock/b` remains after these operations and a withdrawal.
    fn remains(operations: &[Operation], created: i64, written: i64) -> bool {
        let withdrawal = Queue::named(b"lock").unwrap().withdrawal(&"lock/b".into(), created, written);
        let mut service = Sandbox::new(Arc::new(Etcd));
        for operation in operations.iter().chain([&Operation::RequestTxn(withdrawal)]) {
            service.call(Request::encode_operation(operation)).unwrap();
        }
        let (view, range) = (View::Live(service.executor().store()), KeyRange { key: b"lock/b", end: b"" });
        view.keys(range, Position::first(i64::MAX), &mut { Budget::INLINE }).count() == 1
    }

    #[test]
    fn withdrawal_keeps_a_key_that_another_attempt_may_hold() {
        let put = |key: &'static str| Operation::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() });
        // The holder writes at revision 2, and the waiter's two attempts at 3 and 4.
        let history = [put("lock/a"), put("lock/b"), put("lock/b"), delete(&"lock/a".into())];
        assert!(!remains(&history[..2], 3, 3), "the only attempt");
        assert!(remains(&history[..3], 3, 3), "a later attempt waits");
        assert!(!remains(&history[..3], 3, 4), "no attempt can have succeeded");
        assert!(remains(&history, 3, 4), "the earlier attempt may hold the lock");
    }
}
