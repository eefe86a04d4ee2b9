//! The Maintenance service: status, hashes, defragmentation and the transfer of leadership. Each call concerns
//! the replica that serves it.

use bytes::Bytes;
use flate2::Crc;
use lockstep_consensus::RoleName;
use lockstep_etcd::{Budget, Error, KeyRange, Position, View, pb};
use prost::Message;
use tonic::Status;

use super::alarms::is_full;
use super::{Call, VERSION, member_id};

const ALL_KEYS: KeyRange<'static> = KeyRange { key: &[0], end: &[0] };

impl Call {
    pub(super) async fn status(&self) -> Result<pb::StatusResponse, Status> {
        let head = self.api.head().await?;
        let status = self.api.overview().await?;
        let member = |slot| status.members.iter().find(|member| member.slot == slot);
        let leader = status.summary.leader.and_then(member).map(|member| member_id(member.replica));
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);

        let mut errors = Vec::new();
        if leader.is_none() {
            errors.push(Error::NoLeader.to_string());
        }
        if is_full(&status.usage) {
            let own_id = member_id(self.api.ingress.settings.replica);
            errors.push(format!("memberID:{own_id} alarm:NOSPACE"));
        }
        Ok(pb::StatusResponse {
            header: self.api.header(head.revision),
            version: VERSION.to_owned(),
            storage_version: VERSION.to_owned(),
            // The store is in memory and has no free pages.
            db_size: signed(status.usage.state_bytes),
            db_size_in_use: signed(status.usage.state_bytes),
            db_size_quota: status.usage.quota_bytes.map_or(0, signed),
            leader: leader.unwrap_or(0),
            is_learner: member(status.summary.slot).is_some_and(|member| !member.votes),
            raft_term: status.summary.view.round,
            raft_index: status.committed.get(),
            raft_applied_index: status.summary.applied.get(),
            errors,
            downgrade_info: Some(pb::DowngradeInfo::default()),
        })
    }

    /// Waits until the memory of compacted events is free, so that a later status shows the smaller size.
    pub(super) async fn defragment(&self) -> Result<pb::DefragmentResponse, Status> {
        let compacted = self.api.head().await?.compacted;
        let head = self.until_head(|head| head.retained.revision >= compacted).await?;
        Ok(pb::DefragmentResponse { header: self.api.header(head.revision) })
    }

    pub(super) async fn move_leader(&self, request: pb::MoveLeaderRequest) -> Result<pb::MoveLeaderResponse, Status> {
        let status = self.api.overview().await?;
        if status.summary.role != RoleName::Leader {
            return Err(Error::NotLeader.into());
        }
        let target =
            status.members.iter().find(|member| member.votes && member_id(member.replica) == request.target_id);
        let target = Bytes::copy_from_slice(target.ok_or(Error::BadTransferee)?.replica.as_bytes());

        let transferred = self.api.ingress.transfer_leadership(&target).await;
        let response =
            transferred.map_err(|error| Status::new(error.code(), format!("lockstep: {}", error.message())))?;
        if response.leader_id != target {
            return Err(Status::unavailable("etcdserver: leader changed"));
        }
        Ok(pb::MoveLeaderResponse { header: self.api.header(0) })
    }

    pub(super) async fn hash_kv(&self, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, Status> {
        let read = move |view: View<'_>, budget: &mut Budget| {
            let head = view.head();
            let revision = if request.revision > 0 { request.revision } else { head.revision };
            hash_history(view, revision, budget).map(|hash| (head, revision, hash.sum()))
        };
        let (head, hash_revision, hash) = self.scan(None, read).await??;
        let header = self.api.header(head.revision);
        Ok(pb::HashKvResponse { header, hash, compact_revision: head.compacted, hash_revision })
    }

    /// Hashes the whole history and the leases.
    pub(super) async fn hash(&self) -> Result<pb::HashResponse, Status> {
        let read = |view: View<'_>, budget: &mut Budget| {
            let revision = view.head().revision;
            let mut hash = hash_history(view, revision, budget)?;
            for id in view.leases() {
                hash.update(&id.to_be_bytes());
                hash.update(&view.lease(id).map_or(0, |lease| lease.ttl).to_be_bytes());
            }
            Ok::<_, Error>((revision, hash.sum()))
        };
        let (revision, hash) = self.scan(None, read).await??;
        Ok(pb::HashResponse { header: self.api.header(revision), hash })
    }
}

/// Hashes the keys at the last compaction, and the later events up to a revision. Compacted events do not count, so the
/// hash does not depend on how many of them have been removed.
fn hash_history(view: View<'_>, revision: i64, budget: &mut Budget) -> Result<Crc, Error> {
    let head = view.head();
    if revision < head.compacted {
        return Err(Error::Compacted);
    }
    if revision > head.revision {
        return Err(Error::FutureRevision);
    }

    let mut hash = Crc::new();
    let mut add = |kv: pb::KeyValue| hash.update(&kv.encode_length_delimited_to_vec());
    let start = Position::after(head.compacted);
    for found in view.keys(ALL_KEYS, start, budget) {
        let (_, meta) = found?;
        add(view.load(&meta).unwrap_or_default());
    }
    for event in view.events(start).take_while(|event| event.meta.position.revision <= revision) {
        add(view.key_value(&event));
    }
    Ok(hash)
}
