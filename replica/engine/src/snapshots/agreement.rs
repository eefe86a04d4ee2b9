//! The snapshots that peers have announced, and the pacing of snapshots that are taken on request.
//!
//! Snapshot announcements are not signed. They arrive over authenticated connections and are never relayed, so f+1
//! matching ones prove as much as f+1 signatures.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height, Slot, SnapshotRef};

use crate::consensus::ConsensusView;

/// The maximum number of snapshots that are remembered for each peer. One peer cannot displace those of another.
const HISTORY_MAX: usize = 256;
/// The initial and the maximum microseconds between two snapshot commands.
const PROPOSAL_PAUSE: u64 = 10_000_000;
const PROPOSAL_PAUSE_MAX: u64 = 640_000_000;

/// The announcements of peers, and the timer for this replica's own.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// The last announcement of each peer, oldest snapshot first.
    latest: BTreeMap<Slot, Vec<SnapshotRef>>,
    /// The peers that have announced each snapshot since startup. Agreement concerns the state and not its files, so it
    /// includes peers that have since dropped the snapshot. Otherwise a slow writer would never find a quorum.
    history: BTreeMap<SnapshotRef, BTreeSet<Slot>>,
    announce_at: Moment,
}

impl Announcements {
    /// The time of this replica's next announcement.
    pub fn deadline(&self) -> Moment {
        self.announce_at
    }

    pub fn schedule(&mut self, at: Moment) {
        self.announce_at = at;
    }

    /// Records a peer's announcement.
    pub fn record(&mut self, from: Slot, snapshots: Vec<SnapshotRef>, log_base: Height) {
        self.add_supporter(from, &snapshots, log_base);
        self.latest.insert(from, snapshots);
    }

    /// Records that a peer has or once had these snapshots. Those below `log_base` are useless and are left out.
    pub fn add_supporter(&mut self, from: Slot, snapshots: &[SnapshotRef], log_base: Height) {
        self.history.retain(|snapshot, _| snapshot.block.height >= log_base);
        for snapshot in snapshots.iter().filter(|snapshot| snapshot.block.height >= log_base) {
            self.history.entry(*snapshot).or_default().insert(from);
        }

        // The peer counts only for its newest snapshots, which bounds the history.
        let supported = self.history.values_mut().rev().filter(|supporters| supporters.contains(&from));
        for supporters in supported.skip(HISTORY_MAX) {
            supporters.remove(&from);
        }
        self.history.retain(|_, supporters| !supporters.is_empty());
    }

    /// The snapshots in the history, oldest first.
    pub fn known(&self) -> impl DoubleEndedIterator<Item = SnapshotRef> {
        self.history.keys().copied()
    }

    /// The peers that have announced the snapshot at any time.
    pub fn supporters(&self, snapshot: SnapshotRef) -> impl Iterator<Item = Slot> {
        self.history.get(&snapshot).into_iter().flatten().copied()
    }

    /// The last announcement of each peer.
    pub fn latest(&self) -> impl Iterator<Item = (Slot, &[SnapshotRef])> {
        self.latest.iter().map(|(peer, snapshots)| (*peer, &snapshots[..]))
    }

    /// The peers whose last announcement includes the snapshot.
    pub fn holders(&self, snapshot: SnapshotRef) -> impl Iterator<Item = Slot> {
        self.latest.iter().filter(move |(_, snapshots)| snapshots.contains(&snapshot)).map(|(slot, _)| *slot)
    }

    /// Assumes that no peer has the snapshot until one announces it again.
    pub fn clear_holders(&mut self, snapshot: SnapshotRef) {
        for snapshots in self.latest.values_mut() {
            snapshots.retain(|other| *other != snapshot);
        }
    }

    /// If a quorum of peers holds one and the same different snapshot for the block of `local`, returns one of them.
    pub fn quorum_against(&self, local: SnapshotRef, consensus: &impl ConsensusView) -> Option<Slot> {
        let mut sides: BTreeMap<Digest, BTreeSet<Slot>> = BTreeMap::new();
        for (slot, snapshots) in &self.latest {
            for other in snapshots {
                if other.block == local.block && other.manifest != local.manifest {
                    sides.entry(other.manifest).or_default().insert(*slot);
                }
            }
        }
        let quorum = sides.into_values().find(|side| consensus.is_quorum(side))?;
        quorum.first().copied()
    }
}

/// Limits how often a leader proposes a snapshot command for replicas that need a snapshot.
#[derive(Debug)]
pub(super) struct ProposalLimiter {
    last: Option<Moment>,
    pause: u64,
    was_halted: bool,
}

impl Default for ProposalLimiter {
    fn default() -> Self {
        ProposalLimiter { last: None, pause: PROPOSAL_PAUSE, was_halted: false }
    }
}

impl ProposalLimiter {
    /// Lets a halted leader skip a pause from before its halt. That proposal may have led to the very snapshot that is
    /// disputed, and clients wait for the next one.
    pub fn observe_halt(&mut self, is_halted: bool) {
        if is_halted && !self.was_halted {
            self.last = None;
        }
        self.was_halted = is_halted;
    }

    /// Returns whether a proposal is allowed now, and if so starts the next pause.
    ///
    /// The pause doubles with each proposal while the leader `backs_off`. Otherwise it returns to its initial length,
    /// which also shortens the running pause.
    pub fn admit(&mut self, now: Moment, backs_off: bool) -> bool {
        if !backs_off {
            self.pause = PROPOSAL_PAUSE;
        }
        if self.last.is_some_and(|last| now < last.plus(self.pause)) {
            return false;
        }
        if backs_off {
            self.pause = (2 * self.pause).min(PROPOSAL_PAUSE_MAX);
        }
        self.last = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_without_agreement_and_shrinks_with_it() {
        let mut limiter = ProposalLimiter::default();
        let admit = |second: &u64| limiter.admit(Moment::from_micros(second * 1_000_000), *second < 65);
        assert_eq!((0..90).filter(admit).collect::<Vec<_>>(), [0, 20, 60, 70, 80]);
    }
}
