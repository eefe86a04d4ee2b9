//! Writes the state of the etcd machine as a snapshot file, in pieces.
//!
//! The first pages of a database name its size and its root. The export therefore passes over the state twice, and
//! discards the pages of the first pass.
//!
//! The file has no members, no Raft index and no storage version. A restore sets the first two, and each release of
//! etcd then takes the file for one of its own schema or an older one.

use std::collections::BTreeSet;

use bytes::Bytes;
use lockstep_etcd::limits::TTL_MIN;
use lockstep_etcd::watch::oldest_revision;
use lockstep_etcd::{Position, View, pb};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::bolt::Writer;
use crate::schema::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, BUCKETS, COMPACTIONS, EVENTS, LEASES, Lease, META, ROLES, USERS, event_key,
};

/// The size of a piece, without its last node.
const PIECE_BYTES: usize = 256 << 10;
/// The number of pieces that one step of the first pass measures.
const MEASURED_PIECES: usize = 16;

/// A position in the snapshot file of one state, by default the start. Every call must get a view of that state.
#[derive(Clone, Debug, Default)]
pub struct Export {
    stage: Stage,
    pass: Pass,
    digest: Sha256,
    remaining_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Measuring,
    Writing,
    Digest,
    Done,
}

/// The progress of a pass.
#[derive(Clone, Debug, Default)]
struct Pass {
    writer: Writer,
    /// The index of the current bucket, and the number of its entries so far.
    bucket: usize,
    entries: usize,
    last_event: Option<Position>,
}

impl Export {
    /// Does a bounded amount of work, and returns the next bytes of the file. They are empty during the first pass. The
    /// last piece is the digest.
    pub fn next_piece(&mut self, view: View<'_>) -> Option<Vec<u8>> {
        let mut piece = Vec::new();
        match self.stage {
            Stage::Measuring => {
                if !self.measure(view) {
                    return Some(Vec::new());
                }
                // The second pass starts afresh, after the first pages.
                let measured = std::mem::take(&mut self.pass).writer;
                piece = measured.first_pages();
                self.remaining_bytes = measured.bytes();
                self.stage = Stage::Writing;
            }
            Stage::Writing => {
                let is_last = self.pass.write_pages(view, &mut piece);
                if is_last {
                    self.stage = Stage::Digest;
                }
            }
            Stage::Digest => {
                self.stage = Stage::Done;
                return Some(self.digest.finalize_reset().to_vec());
            }
            Stage::Done => return None,
        }
        self.digest.update(&piece);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(piece.len() as u64);
        Some(piece)
    }

    /// Returns the bytes that follow the last piece that was not empty. As in etcd, the digest does not count.
    pub fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }

    /// Continues the first pass for one step. Returns whether the pass is complete.
    fn measure(&mut self, view: View<'_>) -> bool {
        let mut discarded = Vec::new();
        for _ in 0..MEASURED_PIECES {
            discarded.clear();
            if self.pass.write_pages(view, &mut discarded) {
                return true;
            }
        }
        false
    }
}

impl Pass {
    /// Continues for one piece. Returns whether that was the last.
    fn write_pages(&mut self, view: View<'_>, out: &mut Vec<u8>) -> bool {
        while let Some(&name) = BUCKETS.get(self.bucket) {
            if name == EVENTS {
                self.write_events(view, out);
            }
            let mut entries = self.next_entries(view, name);
            while out.len() < PIECE_BYTES
                && let Some((key, value)) = entries.next()
            {
                self.writer.put(key, value.into(), out);
                self.entries += 1;
            }
            if out.len() >= PIECE_BYTES {
                return false;
            }
            self.writer.end_bucket(name, out);
            self.bucket += 1;
            self.entries = 0;
        }
        self.writer.finish(out);
        true
    }

    /// Writes events until the piece is full. Those that wait for their removal do no harm: etcd refuses to read below
    /// the compaction too, and its next one removes them.
    fn write_events(&mut self, view: View<'_>, out: &mut Vec<u8>) {
        // The scan starts at the last event that was written, if there is one.
        let already_written = if self.last_event.is_some() { 1 } else { 0 };
        for event in view.events(self.last_event.unwrap_or_default()).skip(already_written) {
            if out.len() >= PIECE_BYTES {
                return;
            }
            let kv = view.key_value(&event);
            let is_delete = event.meta.is_delete();
            let kv = if is_delete { pb::KeyValue { key: kv.key, ..Default::default() } } else { kv };
            let key = event_key(event.meta.position, is_delete);
            self.writer.put(key.into(), kv.encode_to_vec().into(), out);
            self.last_event = Some(event.meta.position);
        }
    }

    /// Returns the entries of a bucket that have not been written, apart from the stored events.
    fn next_entries<'a>(&self, view: View<'a>, bucket: &str) -> Box<dyn Iterator<Item = (Bytes, Vec<u8>)> + 'a> {
        let head = view.head();
        let done = self.entries;
        let entries: Vec<(Bytes, Vec<u8>)> = match bucket {
            AUTH => vec![
                (AUTH_ENABLED.into(), vec![view.auth().enabled.into()]),
                (AUTH_REVISION.into(), view.auth().revision.to_be_bytes().into()),
            ],
            ROLES => return Box::new(view.roles().skip(done).map(|role| (role.name.clone(), role.encode_to_vec()))),
            USERS => {
                let users = view.users().skip(done);
                return Box::new(users.map(|stored| (stored.user.name.clone(), stored.user.encode_to_vec())));
            }
            // etcdutl takes the last event for the newest revision, both in its status and to bump the revision. If
            // that has no event any more, it gets a delete of the empty key, which no client can read or watch.
            EVENTS if head.revision > 1 && self.last_event < Some(Position::first(head.revision)) => {
                vec![(event_key(Position::first(head.revision), true).into(), Vec::new())]
            }
            // An etcd without lease checkpoints would never clear a remaining time, and would renew the lease only for
            // that long. Like a snapshot of such an etcd, the file therefore has none.
            LEASES => {
                // The remaining keys of a lease that has ended need one too, or etcd would keep them for ever.
                let ids = BTreeSet::from_iter(view.leases().chain(view.leases_with_keys()).map(i64::cast_unsigned));
                return Box::new(ids.into_iter().map(u64::cast_signed).skip(done).map(move |id| {
                    let lease = Lease { id, ttl: view.lease(id).map_or(TTL_MIN, |lease| lease.ttl), remaining: 0 };
                    (id.to_be_bytes().to_vec().into(), lease.encode_to_vec())
                }));
            }
            META if head.compacted > 0 => {
                // etcd accepts a watch at the compaction's revision, even if the deletes of that are gone.
                let compacted = oldest_revision(&head).min(head.revision);
                COMPACTIONS.map(|key| (key.into(), event_key(Position::first(compacted), false))).into()
            }
            _ => Vec::new(),
        };
        Box::new(entries.into_iter().skip(done))
    }
}
