//! The Lease service. Grants and renewals go through the log, so a new leader knows how long each lease has left.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use lockstep_etcd::{Budget, Error, Operation, Request, View, pb};
use lockstep_replica_ingress::access::{Rights, User};
use lockstep_replica_ingress::replica::Stage;
use lockstep_replica_net::budget::Pool;
use tonic::Status;

use super::methods::{decode, encode};
use super::{Call, Messages};

/// The renewals of one stream that are in flight at a time. A client renews all of its leases on one stream.
const RENEWALS_MAX: usize = 256;
/// The memory of a renewal in flight.
const RENEWAL_BYTES: usize = 2 << 10;

impl Call {
    pub(super) async fn grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse, Status> {
        let body = self.authorize(&Request::Grant { id: request.id, ttl: request.ttl }).await?;
        let receipt = self.write(body).await?;
        let [id, ttl] = receipt.results[..] else { return Err(Status::internal("lockstep: malformed receipt")) };
        Ok(pb::LeaseGrantResponse { header: self.api.header(receipt.revision), id, ttl, error: String::new() })
    }

    pub(super) async fn revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse, Status> {
        let body = self.authorize(&Request::Revoke { id: request.id }).await?;
        let receipt = self.write(body).await?;
        Ok(pb::LeaseRevokeResponse { header: self.api.header(receipt.revision) })
    }

    pub(super) fn keep_alive(self, requests: Messages) -> Messages {
        let draining = self.api.ingress.reached(Stage::Draining);
        let final_call = self.clone();
        // Each renewal is a task. A stream whose client does not read is not polled, and would keep shared permits.
        let renew =
            move |request| tokio::spawn(self.clone().renew(request)).unwrap_or_else(|_| Err(Error::Stopped.into()));
        let renewals = requests.take_until(draining).map_ok(renew).try_buffered(RENEWALS_MAX);

        // The requests end either because the client has finished, or because this replica drains. That is an error.
        let final_error = async move {
            let is_draining = final_call.api.ingress.stage() >= Stage::Draining;
            if is_draining { Some(Err(Error::Stopped.into())) } else { None }
        };
        renewals.chain(futures::stream::once(final_error).filter_map(std::future::ready)).boxed()
    }

    async fn renew(self, request: Bytes) -> Result<Bytes, Status> {
        let id = decode::<pb::LeaseKeepAliveRequest>(request)?.id;
        let mut charge = self.account.empty_charge(Pool::Calls);
        charge.grow(RENEWAL_BYTES).await?;
        let body = Box::pin(self.authorize(&Request::KeepAlive { id })).await?;

        let started = Instant::now();
        let mut receipt = self.commit(body.clone()).await?;
        // The client counts the TTL from the response. After a pause, the renewal may be much older than that.
        if started.elapsed() > Duration::from_millis(lockstep_etcd::GRACE_MS) {
            receipt = self.commit(body).await?;
        }
        let ttl = receipt.results.first().copied().unwrap_or(0);
        Ok(encode(&pb::LeaseKeepAliveResponse { header: self.api.header(receipt.revision), id, ttl }))
    }

    pub(super) async fn time_to_live(
        &self,
        pb::LeaseTimeToLiveRequest { id, keys: wants_keys }: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        self.barrier().await?;
        let look_up = move |view: View<'_>, clock| {
            let revision = view.head().revision;
            match view.lease(id) {
                Some(lease) => (revision, view.remaining(&lease, clock), lease.ttl),
                // A TTL of -1 means that the lease does not exist.
                None => (revision, -1, 0),
            }
        };
        let (revision, ttl, granted_ttl) =
            self.api.inspect(move |state| look_up(View::Live(state.store()), state.context().clock)).await?;
        let keys = if wants_keys { self.keys_of(move |_| vec![id]).await? } else { Vec::new() };
        self.permit(|rights| rights.check_attached(&keys)).await?;
        Ok(pb::LeaseTimeToLiveResponse { header: self.api.header(revision), id, ttl, granted_ttl, keys })
    }

    pub(super) async fn leases(&self) -> Result<pb::LeaseLeasesResponse, Status> {
        self.barrier().await?;
        let list = |view: View<'_>, budget: &mut Budget| {
            budget.charge_bytes(view.lease_count() as usize * 2 * size_of::<pb::LeaseStatus>())?;
            let revision = view.head().revision;
            let leases = view.leases().map(|id| pb::LeaseStatus { id }).collect();
            Ok((revision, leases))
        };
        let (revision, leases) = self.read_state(list).await??;

        // A limited user gets the list only with permissions for the keys of all leases.
        let is_limited = |rights: &Rights<'_>| rights.require_login().map(|()| matches!(rights.user, User::Limited(_)));
        if self.permit(is_limited).await? {
            let keys = self.keys_of(|view| view.leases().collect()).await?;
            self.permit(|rights| rights.check_attached(&keys)).await?;
        }
        Ok(pb::LeaseLeasesResponse { header: self.api.header(revision), leases })
    }

    /// Returns the keys of some leases.
    async fn keys_of(
        &self,
        leases: impl Fn(View<'_>) -> Vec<i64> + Clone + Send + Sync + 'static,
    ) -> Result<Vec<Bytes>, Status> {
        let list = move |view: View<'_>, budget: &mut Budget| {
            let mut keys = Vec::new();
            for id in leases(view) {
                budget.charge_entry()?;
                for key in view.attached(id) {
                    budget.charge_entry()?;
                    budget.charge_bytes(size_of::<Bytes>() + key.len())?;
                    keys.push(Bytes::copy_from_slice(&key));
                }
            }
            Ok(keys)
        };
        Ok(self.read_state(list).await??)
    }

    /// Checks the leases to which an operation could attach keys.
    pub(super) async fn check_leases_of(&self, operation: &Operation) -> Result<(), Status> {
        let mut ids = BTreeSet::new();
        collect_leases(operation, &mut ids);
        self.check_leases(&Vec::from_iter(ids)).await
    }

    /// Checks that a limited client may write all keys of these leases. Whoever revokes or renews a lease decides
    /// when its keys end, and a foreign key on a lease would deny both to the lease's owner.
    pub(super) async fn check_leases(&self, ids: &[i64]) -> Result<(), Status> {
        if ids.is_empty() {
            return Ok(());
        }
        self.barrier().await?;
        for &id in ids {
            // Each step skips the keys that the same permission covers, so the size of the lease does not matter.
            let mut from = Some(Bytes::new());
            while let Some(start) = from {
                let next =
                    move |view: View<'_>| view.attached_from(id, &start).next().map(|key| Bytes::copy_from_slice(&key));
                let Some(key) = self.api.inspect(move |state| next(View::Live(state.store()))).await? else { break };
                from = self.permit(|rights| rights.check_attached_from(&key)).await?;
            }
        }
        Ok(())
    }
}

fn collect_leases(operation: &Operation, ids: &mut BTreeSet<i64>) {
    match operation {
        Operation::RequestPut(put) => {
            if put.lease != 0 {
                ids.insert(put.lease);
            }
        }
        Operation::RequestTxn(txn) => {
            let operations = txn.success.iter().chain(&txn.failure).filter_map(|nested| nested.request.as_ref());
            for operation in operations {
                collect_leases(operation, ids);
            }
        }
        Operation::RequestRange(_) | Operation::RequestDeleteRange(_) => {}
    }
}
