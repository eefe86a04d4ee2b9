//! Decides when a Byzantine service moves to feature level 5 (`docs/internals/protocol-byzantine.md#feature-level`).
//!
//! The first block with a tick raises the level. An older release cannot decode that block, so the raise cuts off
//! every member that still runs one. The voters therefore wait for all members, but not for ever, because a faulty
//! member could claim an old release.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::Moment;
use lockstep_types::{FeatureLevel, Slot};

use crate::Replica;
use crate::journal::Note;

/// The microseconds for which an upgraded quorum waits for the other members.
const WAIT_FOR_ALL: u64 = 3_600_000_000;
/// The further microseconds after which voters replace a leader that does not raise the level.
const GRACE: u64 = 60_000_000;

/// What this replica knows about the raise.
#[derive(Debug, Default)]
pub(crate) struct Level {
    pub is_raised: bool,
    /// This process has started the service, so no upgrade can be under way.
    is_founder: bool,
    /// The time since which each peer has announced the level.
    supporters: BTreeMap<Slot, Moment>,
    /// The voters that have proposed to raise it.
    pub proposers: BTreeSet<Slot>,
}

impl Level {
    pub fn new(is_raised: bool, is_founder: bool) -> Self {
        Level { is_raised, is_founder, ..Level::default() }
    }
}

impl Replica {
    /// Notes that a member has connected, and claims to support feature levels up to this one.
    pub fn on_connected(&mut self, now: Moment, peer: Slot, supported: FeatureLevel) {
        if supported >= FeatureLevel::CLOCKS {
            self.level.supporters.entry(peer).or_insert(now);
        } else {
            self.level.supporters.remove(&peer);
        }
    }

    /// Notes the feature level of the host's state, which may come from a snapshot.
    pub fn on_level(&mut self, level: FeatureLevel) {
        self.level.is_raised |= level >= FeatureLevel::CLOCKS;
    }

    /// Records the raise. An older release refuses to start on the note, and so cannot replay the block wrongly.
    pub(crate) fn raise_level(&mut self) {
        if !std::mem::replace(&mut self.level.is_raised, true) {
            self.persist_note(Note::Level(FeatureLevel::CLOCKS));
        }
    }

    /// Returns true if this replica puts a tick into its blocks. It first gives the others time to learn what it knows.
    /// Only round 0 attempts the raise, so the height is decided even if it needs the vote of an older release.
    pub(crate) fn proposes_ticks(&self, round: u32) -> bool {
        let margin = if self.level.is_founder { 0 } else { self.options.timeout.saturating_mul(4) };
        self.level.is_raised || (round == 0 && self.may_raise(margin))
    }

    pub(crate) fn accepts_ticks(&self) -> bool {
        self.level.is_founder || self.may_raise(0)
    }

    pub(crate) fn demands_ticks(&self) -> bool {
        self.level.is_raised || self.has_waited(GRACE)
    }

    /// Returns true if the level may be raised, and has been for `margin`.
    fn may_raise(&self, margin: u64) -> bool {
        // One of f+1 proposers is correct. Following them ends a dispute that a member causes by telling two stories.
        self.level.is_raised
            || self.level.proposers.len() > self.config().liars_max()
            || self.config().members().all(|(member, _)| self.has_supported(member, margin))
            || self.has_waited(margin)
    }

    /// Returns true if the patience of a live quorum ended `margin` ago.
    fn has_waited(&self, margin: u64) -> bool {
        let wait = if self.level.is_founder { margin } else { WAIT_FOR_ALL.saturating_add(margin) };
        let live = self.config().voters().keys().filter(|voter| self.progress(**voter).is_some());
        live.filter(|voter| self.has_supported(**voter, wait)).count() >= self.config().quorum()
    }

    fn has_supported(&self, member: Slot, duration: u64) -> bool {
        member == self.me || self.level.supporters.get(&member).is_some_and(|since| self.now.since(*since) >= duration)
    }
}
