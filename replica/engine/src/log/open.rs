//! Opens a log whose records are intact and in order, and holds the steps that every start shares.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_consensus::{HardState, RecordSeq, Recovered};
use lockstep_types::{BlockRef, DecodeError, Genesis, ReplicaId};
use lockstep_wal::{Disk, MetadataCorruption, Options, Recovery, TornTail, Wal, WalId};

use super::base::CandidateChain;
use super::certified::Certified;
use super::copies::Copies;
use super::detached::Detached;
use super::index::Drafts;
use super::metadata::BatchMetadata;
use super::recovery::{RecoveryError, RecoveryTarget};
use super::replay::{Found, Replay};
use super::reservation::RoundReserver;
use super::{BaseKind, Bases, Log, LogError, wal_id};
use crate::rollback::PeerRecords;

impl<D: Disk> Log<D> {
    /// Opens and replays the log. Returns it with the recovered consensus state and the stored rollback detection
    /// state.
    ///
    /// The lowest base from which the log has no gap is chosen, so that the replica can serve as many blocks as
    /// possible. The resulting chain must contain the block of the newest snapshot.
    ///
    /// If the chain is complete but does not contain the newest snapshot, the replica stopped while installing that
    /// snapshot. It has not reported the snapshot to anyone, because such messages wait for the [`Record::Base`], and
    /// once that record is durable the log ends at or above the snapshot, on its chain. The end of the log therefore
    /// counts as the replica's position, however far ahead the snapshot is. Rollback detection compares that position
    /// with what the peers have seen (counterexample "restored-volume").
    ///
    /// # Errors
    /// Fails if the log belongs to another replica or service, or was written by a newer release. It also fails if the
    /// log is corrupt or has a gap, which is a case for [`DamagedLog`](super::DamagedLog).
    /// Returns [`LogError::SnapshotNotInLog`] after an interrupted snapshot installation.
    pub fn open(
        disk: Arc<D>,
        genesis: &Genesis,
        replica: ReplicaId,
        options: Options,
        Bases { chains, newest, executed }: Bases,
    ) -> Result<(Self, Recovered, PeerRecords), LogError> {
        let id = wal_id(genesis, replica);
        let found = Found { candidates: chains.into_iter().map(CandidateChain::new).collect(), ..Found::default() };
        let mut replay = Replay { disk: &*disk, genesis, executed, found };
        let opened = Wal::open_with(Arc::clone(&disk), id, options, &mut replay)?;
        let Found { candidates, certified, records, error, unread, damaged_indexes } = replay.found;
        if let Some(error) = error {
            return Err(error);
        }
        let wal = OpenWal::new(disk, id, options, opened, certified, records)?;
        let chosen = wal.lowest_without_gap(candidates)?;
        let (mut log, recovered, peer_records) = wal.into_log(chosen, newest, None)?;
        log.unread = unread;
        log.damaged_indexes = damaged_indexes;
        Ok((log, recovered, peer_records))
    }
}

/// A WAL that has been read to its end, before a chain is chosen.
pub(super) struct OpenWal<D: Disk> {
    pub disk: Arc<D>,
    pub id: WalId,
    options: Options,
    wal: Wal<D>,
    pub first_segment: u64,
    torn_tail: Option<TornTail>,
    repaired: Vec<MetadataCorruption>,
    /// The metadata of the last batch.
    pub metadata: BatchMetadata,
    pub peer_records: PeerRecords,
    certified: Certified,
    pub copies: Copies,
    /// The number of records, for error messages.
    records: u64,
}

impl<D: Disk> OpenWal<D> {
    pub fn new(
        disk: Arc<D>,
        id: WalId,
        options: Options,
        (wal, recovery): (Wal<D>, Recovery),
        certified: Certified,
        records: u64,
    ) -> Result<Self, LogError> {
        let (metadata, peer_records) = match recovery.metadata {
            Some(encoded) => BatchMetadata::decode(encoded).map_err(|error| undecodable(records, &error))?,
            None => Default::default(),
        };
        let files = disk.list().map_err(|source| RecoveryError::Disk { action: "list", file: "block-*", source })?;
        Ok(OpenWal {
            disk,
            id,
            options,
            wal,
            first_segment: recovery.first_segment,
            torn_tail: recovery.torn_tail,
            repaired: recovery.repaired,
            metadata,
            peer_records,
            certified,
            copies: Copies::among(&files),
            records,
        })
    }

    /// Decodes the batch metadata in a recovery target.
    pub fn saved_metadata(
        &self,
        target: Option<&RecoveryTarget>,
    ) -> Result<Option<(BatchMetadata, PeerRecords)>, LogError> {
        let Some(target) = target else { return Ok(None) };
        let saved = target.metadata().map_err(|error| undecodable(self.records, &error))?;
        Ok(Some(saved))
    }

    /// Returns the lowest base from which the blocks reach the end of the log.
    fn lowest_without_gap(&self, candidates: Vec<CandidateChain>) -> Result<CandidateChain, LogError> {
        let mut last_gap = None;
        for candidate in candidates {
            let base = candidate.recovered.chain().base();
            let was_compacted = self.first_segment > 1;
            if base == BlockRef::GENESIS && was_compacted {
                continue;
            }
            match candidate.missing_block(self.metadata.head) {
                Some(head) => last_gap = Some(LogError::Gap { head, base }),
                None => return Ok(candidate),
            }
        }
        Err(last_gap.unwrap_or(LogError::MissingPrefix { file: lockstep_wal::segment_file(self.first_segment) }))
    }

    /// Builds the log with the `chosen` chain, which must hold `newest`, the block of the newest snapshot.
    pub fn into_log(
        self,
        chosen: CandidateChain,
        newest: BlockRef,
        target: Option<&RecoveryTarget>,
    ) -> Result<(Log<D>, Recovered, PeerRecords), LogError> {
        let saved = self.saved_metadata(target)?;
        let OpenWal { disk, wal, mut metadata, mut peer_records, mut certified, mut copies, .. } = self;
        let CandidateChain { mut recovered, locations, commits, installed, is_head_late, .. } = chosen;
        if !recovered.committed(newest) {
            return Err(LogError::SnapshotNotInLog { snapshot: newest });
        }

        // The hard state from before the damage still binds the replica, so merge it in.
        let mut covered_at_open = true;
        let mut target_watermark = None;
        if let Some((saved, saved_peer_records)) = saved {
            covered_at_open = metadata.covers(saved);
            let is_log_behind = !metadata.watermark().covers(saved.watermark());
            // A target that the round reservation has supplied has no peer records.
            if is_log_behind && saved_peer_records != PeerRecords::default() {
                peer_records = saved_peer_records;
            }
            metadata.merge(saved);
            target_watermark = Some(saved.watermark());
        }

        let base = recovered.chain().base();
        let head_on_chain = metadata.head.is_some_and(|head| recovered.chain().holds(head));
        let is_head_detached = metadata.head.is_some_and(|head| !recovered.accounts_for(head));
        let base_kind = if base == BlockRef::GENESIS {
            BaseKind::Genesis
        } else if installed || head_on_chain || is_head_detached {
            BaseKind::Logged
        } else {
            // The log ends below this snapshot and every lower base is gone, so later starts must use this base too.
            metadata.set_head(base);
            BaseKind::Unreferenced
        };

        let tail = target.and_then(|target| target.tail(&*disk));
        certified.finish_replay(commits, target_watermark, tail).map_err(|error| undecodable(self.records, &error))?;
        if let Some(watermark) = target_watermark
            && !lockstep_types::planted!("votes-across-damage")
        {
            recovered.set_recovery_target(watermark.rank);
        }

        // The records of the hard state may be compacted or damaged, but the metadata repeats it.
        if let Some(view) = metadata.timeout {
            recovered.hard_state(HardState::Timeout(view));
        }
        if let Some(view) = metadata.lead {
            recovered.hard_state(HardState::Lead(view));
        }

        for id in copies.files().clone() {
            if recovered.chain().holds_hash(id.height, id.hash) {
                copies.attach(id);
            }
        }

        let log = Log {
            id: self.id,
            reader: wal.reader(),
            durable_end: wal.end(),
            disk,
            wal,
            segment_bytes: self.options.segment_bytes,
            base: base.height,
            base_kind,
            was_head_late: is_head_late,
            torn: self.torn_tail,
            repaired: self.repaired,
            unread: BTreeSet::new(),
            damaged_indexes: Vec::new(),
            drafts: Drafts::default(),
            damaged_segments: BTreeMap::new(),
            locations,
            bodies: BTreeMap::new(),
            certified,
            copies,
            detached: Detached::default(),
            queue: Vec::new(),
            queued_bytes: 0,
            syncing: None,
            durable_watermark: metadata.watermark(),
            syncing_commands: 0,
            durable: RecordSeq::ZERO,
            compaction: None,
            base_record: RecordSeq::ZERO,
            replaced: None,
            metadata,
            covered_at_open,
            queued: RecordSeq::ZERO,
            reserver: RoundReserver::new(metadata.round()),
        };
        Ok((log, recovered, peer_records))
    }
}

fn undecodable(record: u64, error: &DecodeError) -> LogError {
    LogError::Record { record, reason: error.to_string() }
}
