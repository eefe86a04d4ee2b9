//! The Lock and Election services. Their own errors have etcd's texts, and like those the code `UNKNOWN`.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use lockstep_etcd::pb::event::EventType;
use lockstep_etcd::pb::{v3electionpb as election, v3lockpb as lock};
use lockstep_etcd::{Operation, Response, pb};
use tonic::Status;

use super::methods::{decode, encode};
use super::queue::{Events, Queue, delete};
use super::{Call, Messages};

const LOCK_EXPIRED: &str = "mutex: session is expired";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const MISSING_LEADER: &str = "\"leader\" field must be provided";

impl Call {
    pub(super) async fn lock(&self, request: lock::LockRequest) -> Result<lock::LockResponse, Status> {
        let queue = Queue::named(&request.name)?;
        let place = self.wait_in(&queue, request.lease, Bytes::new()).await?;
        let place = place.ok_or_else(|| Status::unknown(LOCK_EXPIRED))?;
        Ok(lock::LockResponse { header: place.header, key: place.key })
    }

    pub(super) async fn unlock(&self, request: lock::UnlockRequest) -> Result<lock::UnlockResponse, Status> {
        let mut response = self.operation(delete(&request.key)).await?;
        Ok(lock::UnlockResponse { header: *lockstep_etcd::header_of(&mut response) })
    }

    pub(super) async fn campaign(
        &self,
        election::CampaignRequest { name, lease, value }: election::CampaignRequest,
    ) -> Result<election::CampaignResponse, Status> {
        let queue = Queue::named(&name)?;
        let place = self.wait_in(&queue, lease, value).await?;
        let place = place.ok_or_else(|| Status::unknown(NOT_LEADER))?;
        let leader = election::LeaderKey { name, key: place.key, rev: place.created, lease: place.lease };
        Ok(election::CampaignResponse { header: place.header, leader: Some(leader) })
    }

    pub(super) async fn proclaim(
        &self,
        election::ProclaimRequest { leader, value }: election::ProclaimRequest,
    ) -> Result<election::ProclaimResponse, Status> {
        let election::LeaderKey { key, rev, lease, .. } = leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        // A key without a lease would lead forever.
        let put = pb::PutRequest { key: key.clone(), value, lease, ignore_lease: lease == 0, ..Default::default() };
        let response = self.if_created(&key, rev, Operation::RequestPut(put)).await?;
        if !response.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(election::ProclaimResponse { header: response.header })
    }

    pub(super) async fn resign(&self, request: election::ResignRequest) -> Result<election::ResignResponse, Status> {
        let leader = request.leader.ok_or_else(|| Status::unknown(MISSING_LEADER))?;
        let response = self.if_created(&leader.key, leader.rev, delete(&leader.key)).await?;
        Ok(election::ResignResponse { header: response.header })
    }

    pub(super) async fn leader(&self, request: election::LeaderRequest) -> Result<election::LeaderResponse, Status> {
        let response = self.first_in(&Queue::named(&request.name)?).await?;
        if response.kv.is_some() { Ok(response) } else { Err(Status::unknown(NO_LEADER)) }
    }

    pub(super) fn observe(self, mut requests: Messages) -> Messages {
        let responses = async move {
            let request = requests.next().await.ok_or_else(|| Status::internal("the call has no request message"))?;
            let queue = Queue::named(&decode::<election::LeaderRequest>(request?)?.name)?;
            let observer = Observer { call: self, queue, leader_events: None };
            Ok::<_, Status>(stream::try_unfold(observer, |mut observer| async move {
                let leader = observer.next().await?;
                Ok::<_, Status>(Some((encode(&leader), observer)))
            }))
        };
        stream::once(responses).try_flatten().boxed()
    }

    async fn first_in(&self, queue: &Queue) -> Result<election::LeaderResponse, Status> {
        match Box::pin(self.operation(Operation::RequestRange(queue.first()))).await? {
            Response::ResponseRange(mut range) => {
                Ok(election::LeaderResponse { header: range.header, kv: range.kvs.pop() })
            }
            _ => Err(Status::internal("lockstep: unexpected response to a range")),
        }
    }
}

/// Follows the leaders of an election, and their values.
struct Observer {
    call: Call,
    queue: Queue,
    /// The changes of the current leader's key.
    leader_events: Option<Events>,
}

impl Observer {
    /// Waits for the leader's next value, or for the next leader.
    async fn next(&mut self) -> Result<election::LeaderResponse, Status> {
        if let Some(events) = &mut self.leader_events
            && let Some(proclaimed) = next_put(&self.call, events).await?
        {
            return Ok(proclaimed);
        }

        // No leader is known, or its key is gone.
        self.leader_events = None;
        loop {
            let mut leader = self.call.first_in(&self.queue).await?;
            if leader.kv.is_none() {
                // The queue is empty, so the next key that is put leads.
                let Queue { prefix, end } = self.queue.clone();
                let mut events = self.call.events_after(leader.header, prefix, end).await?;
                leader = next_put(&self.call, &mut events).await?.unwrap_or_default();
            }
            if let Some(kv) = &leader.kv {
                self.leader_events = Some(self.call.events_after(leader.header, kv.key.clone(), Bytes::new()).await?);
                return Ok(leader);
            }
        }
    }
}

/// Waits for the next event, and returns it if it is a put.
async fn next_put(call: &Call, events: &mut Events) -> Result<Option<election::LeaderResponse>, Status> {
    let Some(event) = events.next().await? else { return Ok(None) };
    if event.r#type() != EventType::Put {
        return Ok(None);
    }
    Ok(event.kv.map(|kv| election::LeaderResponse { header: call.api.header(kv.mod_revision), kv: Some(kv) }))
}
