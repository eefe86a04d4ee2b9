//! The KV service: ranges, puts, deletes, transactions and compaction.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use lockstep_etcd::{Budget, Error, Guard, Head, Operation, Position, Receipt, Request, Response, View, pb};
use lockstep_replica_ingress::access::Authorized;
use lockstep_replica_ingress::errors;
use lockstep_session::{Outcome, Rejection};
use lockstep_types::{Failure, FeatureLevel};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::large_write::{LargeWrite, lost};
use super::methods::decode;
use super::state::measure;
use super::{Call, refusal_status};

/// The longest time that a response waits until this replica has applied its write.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a write is repeated because its block had no capacity left.
const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// The number of paged reads whose counts are remembered.
const PAGED_READS_MAX: usize = 64;

impl Call {
    /// Authorizes and executes an operation whose response is small. The response has a complete header.
    pub(super) async fn operation(&self, operation: Operation) -> Result<Response, Status> {
        self.execute(operation).await?.map_err(|large| large.refuse())
    }

    /// Like [`Call::operation`], for any response. After the inner error, the caller must download it.
    pub(super) async fn execute(&self, operation: Operation) -> Result<Result<Response, Box<LargeWrite>>, Status> {
        let body = self.authorize_operation(&operation).await?;
        let mut response = if lockstep_etcd::is_read_only(&operation) {
            Ok(self.read(operation, body, usize::MAX).await??)
        } else {
            let receipt = self.write(body).await?;
            self.render(operation, receipt).await?
        };
        // So far, the header has only the revision.
        if let Ok(response) = &mut response {
            let header = lockstep_etcd::header_of(response);
            let revision = header.map_or(0, |header| header.revision);
            *header = self.api.header(revision);
        }
        Ok(response)
    }

    /// Compacts the history. With `physical`, it waits until this replica has removed the compacted events.
    pub(super) async fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse, Status> {
        let body = self.authorize(&Request::Compact { revision: request.revision }).await?;
        let receipt = self.write(body).await?;

        // A removal of any length may finish, as long as each of its steps comes in time.
        let mut removed_up_to: Option<Position> = None;
        while request.physical && removed_up_to.is_none_or(|position| position.revision < request.revision) {
            let head = self.until_head(|head| Some(head.retained) > removed_up_to).await?;
            removed_up_to = Some(head.retained);
        }
        Ok(pb::CompactionResponse { header: self.api.header(receipt.revision) })
    }

    /// Waits until this replica's head meets a condition, and returns it.
    pub(super) async fn until_head(&self, condition: impl Fn(&Head) -> bool) -> Result<Head, Status> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let (head, height) = self.api.inspect(|state| (View::Live(state.store()).head(), state.applied())).await?;
            if condition(&head) {
                return Ok(head);
            }
            let time_left = deadline.saturating_duration_since(Instant::now());
            if !self.api.applied(height.next(), time_left).await {
                return Err(Error::Timeout.into());
            }
        }
    }

    /// Executes an authorized request exactly once. Like etcd, it waits until this replica has applied the request, so
    /// that a serializable read on the same connection sees it.
    pub(super) async fn write(&self, body: Authorized) -> Result<Receipt, Status> {
        let receipt = self.commit(body).await?;
        self.api.applied(receipt.height, APPLY_TIMEOUT).await;
        Ok(receipt)
    }

    /// Like [`Call::write`], without waiting for this replica.
    pub(super) async fn commit(&self, body: Authorized) -> Result<Receipt, Status> {
        let level = self.api.running()?.published.summary.borrow().feature_level;
        match self.write_once(body.clone(), self.timeout).await? {
            Err(error @ (Error::TooManyRequests | Error::NoSpace | Error::AuthOldRevision | Error::UserEmpty)) => {
                Box::pin(self.write_again(body, error)).await
            }
            // The failure makes the leader raise the feature level, at which the request may succeed.
            Err(Error::TooManyKeys | Error::TooManyOperations | Error::UnknownRequest)
                if level < FeatureLevel::ETCD_LARGE_REQUESTS.max(FeatureLevel::ETCD_USERS) =>
            {
                Ok(Box::pin(self.write_once(body, self.timeout)).await??)
            }
            result => Ok(result?),
        }
    }

    /// Repeats a request that has failed for lack of capacity or for its guard, if that can help.
    async fn write_again(&self, mut body: Authorized, mut error: Error) -> Result<Receipt, Status> {
        let deadline = Instant::now() + self.timeout / 2;
        let mut has_waited_for_compaction = false;
        let mut has_reclaimed = false;
        while Instant::now() < deadline {
            match error {
                Error::TooManyRequests => sleep(BUSY_PAUSE).await,
                // A full store gets two chances: the end of a removal that is under way, and then a reclaim.
                Error::NoSpace if !has_reclaimed => {
                    let head = self.api.head().await?;
                    let is_removing = head.retained.revision < head.compacted;
                    let should_wait = is_removing && !has_waited_for_compaction;
                    has_waited_for_compaction = true;
                    let has_freed_space = if should_wait {
                        self.until_head(|now| now.retained.revision >= head.compacted).await.is_ok()
                    } else {
                        has_reclaimed = true;
                        head.is_reclaimable() && self.reclaim_for(&body, head.compacted).await.unwrap_or(false)
                    };
                    if !has_freed_space {
                        break;
                    }
                }
                Error::AuthOldRevision | Error::UserEmpty => {
                    let again = self.authorize_again(&body).await?;
                    // The machine would refuse the same guard again.
                    let has_same_guard = again.guard() == body.guard();
                    body = again;
                    if has_same_guard {
                        break;
                    }
                }
                _ => break,
            }

            match self.write_once(body.clone(), self.timeout / 2).await? {
                Ok(receipt) => return Ok(receipt),
                Err(next) => error = next,
            }
        }
        Err(error.into())
    }

    /// Frees what the last compaction has kept for watches from its own revision, unless that cannot make room for a
    /// request. Such watches would then fail for nothing, and a full store may have no later revision to start from.
    async fn reclaim_for(&self, body: &Authorized, compacted: i64) -> Result<bool, Status> {
        let usage = self.api.overview().await?.usage;
        let size = usage.state_bytes + body.request().map_or(0, |request| request.bytes_min());
        let excess = usage.quota_bytes.map_or(0, |quota| size.saturating_sub(quota));
        // Another request may have had it freed meanwhile.
        let helps = move |view: View<'_>, _: &mut Budget| {
            view.head().retained.revision > compacted || lockstep_etcd::reclaims_more_than(view, excess)
        };
        if !self.scan(None, helps).await? {
            return Ok(false);
        }

        let reclaim = self.authorize(&Request::Reclaim).await?;
        self.write_once(reclaim, self.timeout / 2).await??;
        self.until_head(|head| head.retained.revision > compacted).await?;
        Ok(true)
    }

    /// Submits a request. After the inner error, the request has not been executed and never will be.
    pub(super) async fn write_once(
        &self,
        body: Authorized,
        within: Duration,
    ) -> Result<Result<Receipt, Error>, Status> {
        match self.api.requests.write(&self.account, body, within).await.map_err(refusal_status)? {
            Outcome::Committed { reply } => {
                Receipt::decode(&reply).map(Ok).ok_or_else(|| Status::internal("lockstep: malformed receipt"))
            }
            Outcome::Rejected { reason: Rejection::Failed { failure } } => error_of(&failure).map(Err),
            Outcome::Rejected { reason: Rejection::Invalid { reason } } => Err(Status::internal(reason)),
            Outcome::Rejected { .. } if !self.api.has_leader() => Err(Error::NoLeader.into()),
            Outcome::Rejected { .. } | Outcome::Unknown { .. } => Err(Error::Timeout.into()),
        }
    }

    /// Returns the response to an executed operation.
    async fn render(
        &self,
        operation: Operation,
        receipt: Receipt,
    ) -> Result<Result<Response, Box<LargeWrite>>, Status> {
        if !lockstep_etcd::needs_history(&operation, &receipt) {
            let mut budget = Budget::INLINE;
            let response = lockstep_etcd::render(None, &operation, &receipt, &mut budget)?;
            return Ok(Ok(response));
        }
        // This replica has fallen behind or lost its state. As in etcd, clients treat the outcome as unknown.
        if !self.api.applied(receipt.height, self.timeout).await {
            return Err(Error::Timeout.into());
        }

        let revision = receipt.revision;
        let write = Arc::new((operation, receipt));
        let shared = Arc::clone(&write);
        let render = move |view: View<'_>, budget: &mut Budget| {
            let (operation, receipt) = &*shared;
            lockstep_etcd::render(Some(view), operation, receipt, budget)
        };
        let rendered = match Box::pin(self.read_small(render)).await {
            Ok(Ok(response)) => return Ok(Ok(response)),
            Ok(Err(Error::ResponseTooLarge)) => Box::pin(self.render_large(write)).await,
            Ok(Err(error)) => Err(error.into()),
            Err(status) => Err(status),
        };
        // The write has taken effect, so no error may suggest that it has not.
        rendered.map_err(|cause| match cause.code() {
            Code::Unavailable => Error::Timeout.into(),
            _ => lost(revision, &cause),
        })
    }

    /// Answers a read. A range fails if it needs more than `bytes_max` of memory.
    pub(super) async fn read(
        &self,
        operation: Operation,
        body: Authorized,
        bytes_max: usize,
    ) -> Result<Result<Response, Error>, Status> {
        let count = self.api.pages.count(&operation);
        let guard = body.guard();
        let needs_barrier = if is_serializable(&operation) {
            false
        } else if count.is_some() {
            // The engine's query could not use the count.
            true
        } else {
            match self.query(body).await? {
                // The state is at least as new as that of this attempt.
                Err(Error::ResponseTooLarge) => false,
                Err(Error::AuthOldRevision | Error::UserEmpty) => true,
                result => return Ok(result),
            }
        };
        Box::pin(self.read_own_state(operation, guard, needs_barrier, count, bytes_max)).await
    }

    /// Answers a read from this replica's state. `count` is the number of keys in its range, if that is known.
    async fn read_own_state(
        &self,
        operation: Operation,
        guard: Guard,
        needs_barrier: bool,
        count: Option<i64>,
        bytes_max: usize,
    ) -> Result<Result<Response, Error>, Status> {
        if needs_barrier {
            self.barrier().await?;
        }

        // A page with a count goes to another thread at once, and so does a linearizable read: its query has failed.
        let mut result = Err(Error::ResponseTooLarge);
        if count.is_none() && is_serializable(&operation) {
            let operation = operation.clone();
            let read = move |store: View<'_>, budget: &mut Budget| lockstep_etcd::read(store, &operation, budget);
            result = self.read_small(read).await?;
        }
        if matches!(result, Err(Error::ResponseTooLarge)) {
            result = Box::pin(self.read_frozen(operation.clone(), count, bytes_max)).await?;
        }

        // The users or roles have changed since the read was authorized.
        if self.api.auth().guard() != guard {
            Box::pin(self.authorize_operation(&operation)).await?;
        }
        Ok(result)
    }

    /// Has the engine answer a small linearizable read.
    async fn query(&self, body: Authorized) -> Result<Result<Response, Error>, Status> {
        match self.api.requests.read(&self.account, body, self.timeout).await.map_err(refusal_status)? {
            lockstep_types::Outcome::Replied { reply } => {
                let decoded: pb::ResponseOp = decode(reply)?;
                let response = decoded.response.ok_or_else(|| Status::internal("empty response"))?;
                Ok(Ok(response))
            }
            lockstep_types::Outcome::Failed { failure } => error_of(&failure).map(Err),
            outcome => Err(Status::internal(format!("unexpected outcome: {outcome}"))),
        }
    }

    /// Answers a read in another thread. For a range, it uses and updates the [`PageCounts`].
    async fn read_frozen(
        &self,
        operation: Operation,
        count: Option<i64>,
        bytes_max: usize,
    ) -> Result<Result<Response, Error>, Status> {
        let api = Arc::clone(&self.api);
        let read = move |view: View<'_>, budget: &mut Budget| {
            let Operation::RequestRange(request) = &operation else {
                return lockstep_etcd::read(view, &operation, budget);
            };
            let allowed = Budget { bytes: budget.bytes.min(bytes_max), ..*budget };
            let (response, bytes) = measure(allowed, |allowed| lockstep_etcd::range(view, request, count, allowed));
            budget.charge_bytes(bytes)?;
            let response = response?;
            api.pages.remember(request, &response);
            Ok(Response::ResponseRange(response))
        };
        self.read_large(Weak::new(), read).await
    }
}

/// Returns the etcd machine's error behind a failure. Any other failure becomes a status.
fn error_of(failure: &Failure) -> Result<Error, Status> {
    Error::of(failure).ok_or_else(|| errors::failure_status(failure))
}

/// Returns whether the client accepts a stale answer to a read.
pub(super) fn is_serializable(operation: &Operation) -> bool {
    match operation {
        Operation::RequestRange(range) => range.serializable,
        Operation::RequestTxn(txn) => {
            let mut operations = txn.success.iter().chain(&txn.failure).peekable();
            let has_operations = operations.peek().is_some();
            has_operations && operations.all(|nested| nested.request.as_ref().is_some_and(is_serializable))
        }
        Operation::RequestPut(_) | Operation::RequestDeleteRange(_) => false,
    }
}

/// The number of keys in the next page's range, for the latest paged reads.
///
/// Every page reports how many keys remain. Counting them for each page would make a list quadratic. The keys at a
/// revision never change, so the count follows from the previous page.
#[derive(Default)]
pub(super) struct PageCounts(Mutex<VecDeque<(NextPage, i64)>>);

#[derive(PartialEq, Eq)]
struct NextPage {
    revision: i64,
    key: Vec<u8>,
    range_end: Vec<u8>,
}

impl PageCounts {
    /// Returns the number of keys in an operation's range, if it asks for the page after a remembered one.
    fn count(&self, operation: &Operation) -> Option<i64> {
        let Operation::RequestRange(request) = operation else { return None };
        if request.revision <= 0 || request.range_end.is_empty() {
            return None;
        }
        let pages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_next = |page: &NextPage| {
            page.revision == request.revision && page.key == request.key && page.range_end == request.range_end
        };
        pages.iter().find(|(page, _)| is_next(page)).map(|(_, count)| *count)
    }

    /// Notes how many keys remain after a page, for the request that will ask for the next one.
    fn remember(&self, request: &pb::RangeRequest, response: &pb::RangeResponse) {
        // The page must consist of the first keys of the range.
        let plain = pb::RangeRequest {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            sort_order: request.sort_order.min(pb::range_request::SortOrder::Ascend.into()),
            sort_target: 0,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
            ..*request
        };
        let is_plain = *request == plain && request.range_end.len() <= lockstep_etcd::limits::KEY_BYTES_MAX;
        if !response.more || !is_plain {
            return;
        }
        let Some(last) = response.kvs.last() else { return };

        let revision =
            if request.revision > 0 { request.revision } else { response.header.map_or(0, |header| header.revision) };
        // The next page starts at the lowest key after the last one.
        let next_key = [&*last.key, &[0]].concat();
        let page = NextPage { revision, key: next_key, range_end: request.range_end.to_vec() };
        let mut pages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pages.truncate(PAGED_READS_MAX - 1);
        pages.push_front((page, response.count - response.kvs.len() as i64));
    }
}
