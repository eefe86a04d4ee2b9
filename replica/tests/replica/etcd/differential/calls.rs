//! Sends a call, and removes from its answer what etcd leaves unspecified.

use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::{Operation, Response, header_of, pb};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::etcd::range_stream::{chunks, merged};

/// The seconds that a seed may take on a slow machine. Every lease lasts longer.
pub const SEED_SECONDS_MAX: i64 = 600;

#[derive(Debug)]
pub enum Call {
    Operation(Operation),
    /// The reply merges the chunks, because their sizes are unspecified.
    RangeStream(pb::RangeRequest),
    Compact(i64),
    Grant(pb::LeaseGrantRequest),
    Revoke(i64),
    KeepAlive(i64),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
}

#[derive(Debug, PartialEq)]
pub enum Reply {
    Operation(Response),
    Compact(pb::CompactionResponse),
    Grant(pb::LeaseGrantResponse),
    Revoke(pb::LeaseRevokeResponse),
    KeepAlive(pb::LeaseKeepAliveResponse),
    TimeToLive(pb::LeaseTimeToLiveResponse),
    Leases(pb::LeaseLeasesResponse),
}

impl Call {
    /// Returns the normalized reply, or the code and the text of the error.
    pub async fn send(&self, server: Channel) -> Result<Reply, (Code, String)> {
        let mut reply = self.reply(server).await.map_err(|status| (status.code(), status.message().to_owned()))?;
        reply.normalize();
        Ok(reply)
    }

    async fn reply(&self, server: Channel) -> Result<Reply, Status> {
        let (mut kv, mut lease) = (KvClient::new(server.clone()), LeaseClient::new(server));
        Ok(match *self {
            Call::Operation(ref operation) => Reply::Operation(execute(kv, operation.clone()).await?),
            Call::RangeStream(ref request) => {
                Reply::Operation(Response::ResponseRange(merged(chunks(kv, request.clone()).await?)))
            }
            // A physical compaction would wait half a second for Lockstep's removal to start.
            Call::Compact(revision) => {
                Reply::Compact(kv.compact(pb::CompactionRequest { revision, physical: false }).await?.into_inner())
            }
            Call::Grant(request) => Reply::Grant(lease.lease_grant(request).await?.into_inner()),
            Call::Revoke(id) => Reply::Revoke(lease.lease_revoke(pb::LeaseRevokeRequest { id }).await?.into_inner()),
            Call::KeepAlive(id) => {
                let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
                let response = lease.lease_keep_alive(requests).await?.into_inner().message().await?;
                Reply::KeepAlive(response.ok_or_else(|| Status::unknown("the stream ended without a response"))?)
            }
            Call::TimeToLive(request) => Reply::TimeToLive(lease.lease_time_to_live(request).await?.into_inner()),
            Call::Leases => Reply::Leases(lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner()),
        })
    }
}

async fn execute(mut kv: KvClient<Channel>, operation: Operation) -> Result<Response, Status> {
    Ok(match operation {
        Operation::RequestRange(request) => Response::ResponseRange(kv.range(request).await?.into_inner()),
        Operation::RequestPut(request) => Response::ResponsePut(kv.put(request).await?.into_inner()),
        Operation::RequestDeleteRange(request) => {
            Response::ResponseDeleteRange(kv.delete_range(request).await?.into_inner())
        }
        Operation::RequestTxn(request) => Response::ResponseTxn(kv.txn(request).await?.into_inner()),
    })
}

impl Reply {
    pub fn header(&mut self) -> &mut Option<pb::ResponseHeader> {
        match self {
            Reply::Operation(response) => header_of(response),
            Reply::Compact(response) => &mut response.header,
            Reply::Grant(response) => &mut response.header,
            Reply::Revoke(response) => &mut response.header,
            Reply::KeepAlive(response) => &mut response.header,
            Reply::TimeToLive(response) => &mut response.header,
            Reply::Leases(response) => &mut response.header,
        }
    }

    fn normalize(&mut self) {
        keep_revision(self.header());
        match self {
            Reply::TimeToLive(response) => {
                // etcd lists the keys in the order of a hash map.
                response.keys.sort();
                // The remaining time depends on the speed of the test.
                if response.ttl > 0 && (0..SEED_SECONDS_MAX).contains(&(response.granted_ttl - response.ttl)) {
                    response.ttl = response.granted_ttl;
                }
            }
            // etcd lists the leases by their expiry, which depends on timing.
            Reply::Leases(response) => response.leases.sort_by_key(|lease| lease.id),
            _ => {}
        }
    }
}

/// Removes the cluster id, the member id and the term, which differ between any two clusters.
pub fn keep_revision(header: &mut Option<pb::ResponseHeader>) {
    *header = header.map(|header| pb::ResponseHeader { revision: header.revision, ..Default::default() });
}
