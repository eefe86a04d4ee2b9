//! Passes the host's measurements to the space component, and its reports to the peers.

use lockstep_consensus::Moment;
use lockstep_types::{FeatureLevel, Height};
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::message::PeerMessage;
use crate::model::Model;
use crate::snapshots::Audience;
use crate::space::{Resources, Storage, Usage};

impl<D: Disk> Engine<D> {
    pub(super) fn on_measured(&mut self, now: Moment, resources: Resources) {
        let storage = self.storage();
        let state = self.execution.summary();
        let is_halted = self.divergence.is_halted();
        let already_wanted_snapshot = self.space.wants_snapshot();
        let (report, is_tight, for_frames) =
            self.space.on_measured(now, resources, &storage, state, is_halted, &self.model);

        self.snapshots.set_disk_tight(is_tight);
        if is_tight && !self.model.is_recovering() {
            // A snapshot whose installation was interrupted must not take the space that catching up needs.
            self.snapshots.drop_set_aside_up_to(Height::new(u64::MAX));
        }
        self.snapshots.set_resources(self.space.unreserved_disk_bytes(&resources), resources.memory_bytes);

        match self.split() {
            (Model::Crash(_), _) => self.send_to_supporters(FeatureLevel::QUOTAS, &PeerMessage::Space(report)),
            (Model::Byzantine(byzantine), cx) => {
                byzantine.on_measured(now, &report, for_frames, &cx);
                if for_frames.wants_snapshot && !already_wanted_snapshot {
                    self.announce_snapshots(now, Audience::All);
                }
            }
        }
    }

    pub(super) fn usage(&self) -> Usage {
        let state = self.execution.summary();
        let supports_quotas = self.features.allows(FeatureLevel::QUOTAS, state.level, &self.model);
        self.space.usage(state, supports_quotas)
    }

    /// Describes the log and the snapshots to the space component.
    fn storage(&self) -> Storage {
        let (first, active, space) = self.log.extent();
        let agreed = self.snapshots.newest_agreed().unwrap_or(Height::ZERO);
        let first_uncovered = self.log.segment_of(agreed.max(self.model.log_base()).next());
        // Failed Byzantine rounds fill segments with blocks that are never decided, and only a compaction drops those.
        let has_leftovers = self.is_byzantine() && first < active && self.model.log_base() >= agreed;
        Storage {
            active_segment: (active, space),
            full_segments: active - first,
            has_uncovered_segment: has_leftovers || first_uncovered.is_some_and(|segment| segment < active),
            queued_bytes: self.log.queued_bytes() as u64,
            agreed,
            snapshot_bytes: self.execution.summary().stats.snapshot_bytes,
            run_bytes: self.execution.summary().run_bytes,
            last_attempt: self.snapshots.last_attempt(),
            phase: self.snapshots.phase(),
            is_exhausted: self.spill.is_exhausted(self.execution.summary()),
        }
    }
}
