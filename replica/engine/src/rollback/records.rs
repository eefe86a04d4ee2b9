//! The records that a replica keeps about its peers, and their encoding in the metadata of a log batch.

use std::collections::BTreeMap;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::{STANDBYS_MAX, VOTERS_MAX};
use lockstep_types::{DecodeError, ReplicaId, planted};

use super::{BootId, BootReport, PeerRecord, Rollback, Watermark};

/// The maximum number of records that are stored: all other members, and one more during a membership change.
pub(super) const STORED_MAX: usize = VOTERS_MAX + STANDBYS_MAX;

/// The encoded size of a watermark: two views and a height.
const WATERMARK_BYTES: usize = 2 * 12 + 8;
/// The encoded size of a record: the replica id, two boot ids and two watermarks.
const RECORD_BYTES: usize = 16 + 4 * 8 + 2 * WATERMARK_BYTES;
/// The maximum size of the output of [`PeerRecords::encode`].
pub(crate) const ENCODED_BYTES_MAX: usize = 1 + STORED_MAX * RECORD_BYTES;

/// The records that one replica keeps about the others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerRecords {
    records: BTreeMap<ReplicaId, PeerRecord>,
}

impl PeerRecords {
    /// The records of a replica that keeps none.
    pub(crate) const NONE: &PeerRecords = &PeerRecords { records: BTreeMap::new() };

    /// Checks the boot report that a replica presents on a new connection, and records it.
    pub(super) fn admit(&mut self, replica: ReplicaId, report: BootReport) -> Result<(), Rollback> {
        let record = self.records.entry(replica).or_insert(PeerRecord::new(report, Watermark::default()));
        let previous = record.report;
        let data_lost = Rollback::DataLost { at_boot: report.at_boot, observed: record.observed };
        if record.rejects(report) {
            return Err(data_lost);
        }
        if report.boot < previous.boot {
            return Err(Rollback::BootCountDecreased { reported: report.boot, observed: previous.boot });
        }
        if report.id() == previous.id() {
            return Ok(());
        }

        let is_complete = report.at_boot.covers(record.observed);
        if report.boot == previous.boot {
            // Of two processes with the same boot count, all replicas keep the one with the lower nonce.
            if report.nonce > previous.nonce || !is_complete {
                record.reject(report);
                return Err(Rollback::Duplicate { boot: report.boot });
            }
            record.reject(previous);
        } else if !is_complete && !planted!("forgetful-heard") {
            record.reject(report);
            return Err(data_lost);
        }
        record.report = report;
        Ok(())
    }

    /// Merges a peer's record of a replica, or a local observation, into the local record.
    pub(super) fn merge(&mut self, replica: ReplicaId, other: PeerRecord) {
        let record = self.records.entry(replica).or_insert(other);
        *record = record.merge(other);
    }

    /// Returns whether this boot of the replica has been neither rejected nor superseded by a later one.
    pub(super) fn trusts(&self, replica: ReplicaId, boot: BootId) -> bool {
        self.records.get(&replica).is_none_or(|record| record.report.id() == boot)
    }

    pub(crate) fn get(&self, replica: ReplicaId) -> Option<PeerRecord> {
        self.records.get(&replica).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ReplicaId, PeerRecord)> {
        self.records.iter().map(|(replica, record)| (*replica, *record))
    }

    pub(super) fn retain(&mut self, keep: impl Fn(ReplicaId) -> bool) {
        self.records.retain(|replica, _| keep(*replica));
    }

    /// Encodes up to [`STORED_MAX`] records.
    pub(crate) fn encode(&self, out: &mut Writer) {
        let stored = self.records.iter().take(STORED_MAX);
        out.u8(u8::try_from(stored.len()).expect("STORED_MAX fits into a byte"));
        for (replica, record) in stored {
            out.raw(replica.as_bytes()).u64(record.report.boot).u64(record.report.nonce);
            encode_watermark(out, record.report.at_boot);
            encode_watermark(out, record.observed);
            // Boot counts start at 1, so zero encodes `None`.
            let (boot, nonce) = record.rejected.unwrap_or_default();
            out.u64(boot).u64(nonce);
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.u8("peer record count")?;
        let mut records = BTreeMap::new();
        for _ in 0..count {
            let replica = reader.replica("peer id")?;
            let report = BootReport {
                boot: reader.u64("peer boot count")?,
                nonce: reader.u64("peer nonce")?,
                at_boot: decode_watermark(reader)?,
            };
            let mut record = PeerRecord::new(report, decode_watermark(reader)?);
            let boot = reader.u64("rejected boot count")?;
            let nonce = reader.u64("rejected nonce")?;
            record.rejected = (boot > 0).then_some((boot, nonce));
            records.insert(replica, record);
        }
        Ok(PeerRecords { records })
    }
}

/// Encodes a watermark.
pub(crate) fn encode_watermark(out: &mut Writer, watermark: Watermark) {
    let (view, height) = watermark.rank;
    out.view(view).height(height).view(watermark.voted);
}

/// Decodes a watermark.
pub(crate) fn decode_watermark(reader: &mut Reader) -> Result<Watermark, DecodeError> {
    let view = reader.view("watermark view")?;
    let height = reader.height("watermark height")?;
    let voted = reader.view("watermark vote")?;
    Ok(Watermark { rank: (view, height), voted })
}
