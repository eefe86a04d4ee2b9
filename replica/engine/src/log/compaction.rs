//! Selects the segments to compact.
//!
//! A compaction never includes a segment that the durable part of the log needs for a restart. The host can therefore
//! free full segments while a batch waits for disk space.

use lockstep_consensus::RecordSeq;
use lockstep_wal::Disk;

use super::Log;

/// Blocks that a restart would still find, because the blocks that replace them are not durable.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replaced {
    /// The lowest segment that holds one of them.
    segment: u64,
    /// The last record that replaced one of them.
    by: RecordSeq,
    /// True if a compaction had to stop at `segment`.
    delays_compaction: bool,
}

impl<D: Disk> Log<D> {
    /// Selects the segments below the first remaining block for compaction. Hard state records in them are not needed,
    /// because every batch repeats the hard state.
    pub(super) fn schedule_compaction(&mut self) {
        let mut first = match self.locations.front() {
            Some(Some(location)) => location.segment(),
            // No remaining block has been written yet.
            Some(None) | None => u64::MAX,
        };
        if let Some(replaced) = self.replaced.as_mut().filter(|replaced| replaced.segment < first) {
            (first, replaced.delays_compaction) = (replaced.segment, true);
        }
        self.compaction = self.wal.compact_below(first).or(self.compaction.take());
    }

    /// Protects the blocks from `index` on until the record that replaces them is durable.
    pub(super) fn keep_replaced(&mut self, index: usize, by: RecordSeq) {
        let Some(location) = self.locations.get(index) else { return };
        // A block that is replaced while it is queued is still written.
        let segment = location.map_or(self.wal.active_segment(), |location| location.segment());
        let replaced = self.replaced.get_or_insert(Replaced { segment, by, delays_compaction: false });
        (replaced.segment, replaced.by) = (replaced.segment.min(segment), by);
    }

    /// Ends that protection if the replacements are durable.
    pub(super) fn release_replaced(&mut self) {
        let released = self.replaced.take_if(|replaced| replaced.by <= self.durable);
        if released.is_some_and(|replaced| replaced.delays_compaction) {
            self.schedule_compaction();
        }
    }
}
