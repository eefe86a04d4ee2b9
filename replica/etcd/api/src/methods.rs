//! The table of etcd's methods. A path is that of the gRPC call, such as `/etcdserverpb.KV/Range`.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_etcd::{Operation, Response};
use lockstep_replica_ingress::access::needs_root;
use lockstep_replica_net::budget::Pool;
use prost::Message;
use tonic::Status;

use super::refusals::refusal;
use super::{Call, Messages};

/// The memory of a transaction's decoded operation and of its response.
const OPERATION_BYTES: usize = 512;
/// The operations that the charge for a call covers.
const FREE_OPERATIONS: usize = 4;

/// The encoded response of a unary method.
pub(super) struct Reply {
    pub first: Bytes,
    /// The size of the further pieces, and the pieces. Only a nested message may span several.
    pub rest: Option<(usize, Messages)>,
}

impl From<Bytes> for Reply {
    fn from(first: Bytes) -> Self {
        Reply { first, rest: None }
    }
}

impl Call {
    /// Serves a method that has one request and one response.
    pub(super) async fn unary(&self, path: &str, request: Bytes) -> Result<Reply, Status> {
        if !self.api.admits_all() {
            Box::pin(self.admit(path, Some(&request))).await?;
        }
        self.api.running()?;
        if self.needs_leader {
            Box::pin(self.api.leadership.require()).await?;
        }

        // A transaction holds this charge until the call has its response.
        let mut txn_charge = None;
        let operation = match path {
            "/etcdserverpb.KV/Range" => return self.range(decode(request)?).await,
            "/etcdserverpb.KV/Put" => Operation::RequestPut(decode(request)?),
            "/etcdserverpb.KV/DeleteRange" => Operation::RequestDeleteRange(decode(request)?),
            "/etcdserverpb.KV/Txn" => {
                let operations = lockstep_etcd::count_in_txn(&request)?;
                let bytes = operations.saturating_sub(FREE_OPERATIONS) * OPERATION_BYTES;
                let charge = txn_charge.insert(self.account.empty_charge(Pool::Calls));
                charge.grow(bytes).await?;
                Operation::RequestTxn(decode(request)?)
            }
            // The box keeps the rare methods out of the size of every call's task.
            _ => return Box::pin(self.other_unary(path, request)).await.map(Reply::from),
        };
        let large = match self.execute(operation).await? {
            Ok(Response::ResponseRange(response)) => return Ok(encode(&response).into()),
            Ok(Response::ResponsePut(response)) => return Ok(encode(&response).into()),
            Ok(Response::ResponseDeleteRange(response)) => return Ok(encode(&response).into()),
            Ok(Response::ResponseTxn(response)) => return Ok(encode(&response).into()),
            Err(large) => large,
        };
        Box::pin(self.clone().download_response(large)).await
    }

    async fn other_unary(&self, path: &str, request: Bytes) -> Result<Bytes, Status> {
        self.admit_user(path).await?;
        Ok(match path {
            "/etcdserverpb.KV/Compact" => encode(&self.compact(decode(request)?).await?),
            "/etcdserverpb.Lease/LeaseGrant" => encode(&self.grant(decode(request)?).await?),
            "/etcdserverpb.Lease/LeaseRevoke" => encode(&self.revoke(decode(request)?).await?),
            "/etcdserverpb.Lease/LeaseTimeToLive" => encode(&self.time_to_live(decode(request)?).await?),
            "/etcdserverpb.Lease/LeaseLeases" => encode(&self.leases().await?),
            "/etcdserverpb.Cluster/MemberList" => encode(&self.member_list(decode(request)?).await?),
            "/etcdserverpb.Maintenance/Status" => encode(&self.status().await?),
            "/etcdserverpb.Maintenance/Alarm" => encode(&self.alarm(decode(request)?).await?),
            "/etcdserverpb.Maintenance/Defragment" => encode(&self.defragment().await?),
            "/etcdserverpb.Maintenance/Hash" => encode(&self.hash().await?),
            "/etcdserverpb.Maintenance/HashKV" => encode(&self.hash_kv(decode(request)?).await?),
            "/etcdserverpb.Maintenance/MoveLeader" => encode(&self.move_leader(decode(request)?).await?),
            _ if path.starts_with("/etcdserverpb.Auth/") => self.auth(path, request).await?,
            "/v3lockpb.Lock/Lock" => encode(&self.lock(decode(request)?).await?),
            "/v3lockpb.Lock/Unlock" => encode(&self.unlock(decode(request)?).await?),
            "/v3electionpb.Election/Campaign" => encode(&self.campaign(decode(request)?).await?),
            "/v3electionpb.Election/Proclaim" => encode(&self.proclaim(decode(request)?).await?),
            "/v3electionpb.Election/Leader" => encode(&self.leader(decode(request)?).await?),
            "/v3electionpb.Election/Resign" => encode(&self.resign(decode(request)?).await?),
            _ => return Err(refusal(path)),
        })
    }

    /// Checks the user of a method that needs the role root.
    async fn admit_user(&self, path: &str) -> Result<(), Status> {
        if !needs_root(path) {
            return Ok(());
        }
        self.catch_up().await?;
        self.permit(|rights| rights.require_root()).await
    }

    /// Serves a method for which [`is_stream`] holds.
    pub(super) async fn stream(self, path: &str, requests: Messages) -> Result<Messages, Status> {
        if !self.api.admits_all() {
            Box::pin(self.admit(path, None)).await?;
        }
        self.api.running()?;
        if !self.needs_leader {
            return self.open_stream(path, requests).await;
        }
        let api = Arc::clone(&self.api);
        api.leadership.require().await?;
        let responses = self.open_stream(path, requests).await?;
        Ok(api.leadership.guard(responses))
    }

    async fn open_stream(self, path: &str, requests: Messages) -> Result<Messages, Status> {
        self.admit_user(path).await?;
        match path {
            "/etcdserverpb.Watch/Watch" => self.watch(requests),
            "/etcdserverpb.KV/RangeStream" => self.range_stream(requests).await,
            "/etcdserverpb.Lease/LeaseKeepAlive" => Ok(self.keep_alive(requests)),
            "/etcdserverpb.Maintenance/Snapshot" => self.snapshot().await,
            "/v3electionpb.Election/Observe" => Ok(self.observe(requests)),
            _ => Err(refusal(path)),
        }
    }
}

pub(super) fn decode<M: Message + Default>(request: Bytes) -> Result<M, Status> {
    M::decode(request).map_err(|_| Status::invalid_argument("lockstep: the request is not a valid protocol buffer"))
}

pub(super) fn encode(response: &impl Message) -> Bytes {
    response.encode_to_vec().into()
}
