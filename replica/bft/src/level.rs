//! Decides when a Byzantine service moves to a higher feature level
//! (`docs/internals/protocol-byzantine.md#feature-level`).
//!
//! The first block that [needs a level](lockstep_proof::Body::level_of) raises the service to it. An older release
//! cannot decode that block, so the raise cuts off every member that still runs one. The voters therefore wait for all
//! members, but not for ever, because a faulty member could claim an old release. Each level has its own wait.
//!
//! A member that holds the level counts like one of the older release. Unlike such a member, it follows if a quorum of
//! the others raises the level all the same.

use std::collections::BTreeMap;

use lockstep_consensus::Moment;
use lockstep_types::{AnnouncedLevels, FeatureLevel, Slot};

use crate::Replica;
use crate::journal::Note;

/// The microseconds for which an upgraded quorum waits for the other members.
const WAIT_FOR_ALL: u64 = 3_600_000_000;
/// The further microseconds after which voters replace a leader that does not raise the level.
const GRACE: u64 = 60_000_000;

/// What this replica knows about the level.
#[derive(Debug, Default)]
pub(crate) struct Level {
    /// The highest level that a decided block has needed.
    current: FeatureLevel,
    /// This process has started the service, so no upgrade can be under way.
    is_founder: bool,
    /// The highest level that each peer's release can execute.
    supported: BTreeMap<Slot, FeatureLevel>,
    /// The levels that each peer permits, and the time since which it has announced each.
    announced: BTreeMap<Slot, BTreeMap<FeatureLevel, Moment>>,
    /// The highest level that each voter has proposed.
    proposed: BTreeMap<Slot, FeatureLevel>,
}

impl Level {
    pub fn new(current: FeatureLevel, is_founder: bool) -> Self {
        Level { current, is_founder, ..Level::default() }
    }

    pub fn has_ticks(&self) -> bool {
        self.current >= FeatureLevel::CLOCKS
    }

    /// Returns true if a peer has announced a release without the service's level. Such a release takes a certified
    /// block without decoding it, and would execute it by the old rules.
    pub fn is_outdated(&self, peer: Slot) -> bool {
        self.supported.get(&peer).is_some_and(|supported| *supported < self.current)
    }

    /// Iterates over the levels to which a block can raise the service, from the highest.
    fn higher(&self) -> impl Iterator<Item = FeatureLevel> {
        levels_up_to(FeatureLevel::LATEST).rev().filter(|level| *level >= FeatureLevel::CLOCKS && *level > self.current)
    }
}

fn levels_up_to(last: FeatureLevel) -> impl DoubleEndedIterator<Item = FeatureLevel> {
    (FeatureLevel::BASE.get()..=last.min(FeatureLevel::LATEST).get()).map(FeatureLevel::new)
}

impl Replica {
    /// Notes that a member has connected, and what it claims about its feature levels.
    pub fn on_connected(&mut self, now: Moment, peer: Slot, claimed: AnnouncedLevels) {
        let AnnouncedLevels { supported, permitted, .. } = claimed;
        self.level.supported.insert(peer, supported);
        let levels = self.level.announced.entry(peer).or_default();
        // A level that the peer has announced before keeps its time, so a reconnection does not restart the wait.
        *levels = levels_up_to(permitted).map(|level| (level, levels.get(&level).copied().unwrap_or(now))).collect();
    }

    /// Notes the feature level of a decided block, or of the host's state, which may come from a snapshot.
    pub fn on_level(&mut self, level: FeatureLevel) {
        if level > self.level.current && level >= FeatureLevel::CLOCKS {
            self.level.current = level;
            self.persist_level();
        }
    }

    /// Records the level. An older release refuses to start on the note, and so cannot replay the log wrongly.
    pub(crate) fn persist_level(&mut self) {
        if self.level.has_ticks() {
            self.persist_note(Note::Level(self.level.current));
        }
    }

    /// Returns the level to which this replica's block raises the service. It first gives the others time to learn what
    /// it knows. Only round 0 attempts a raise, so the height is decided even if it needs the vote of an older release.
    /// In a new service, each voter's first turn does, so that a slow start leaves no request to the old rules.
    pub(crate) fn proposed_raise(&self, round: u32) -> Option<FeatureLevel> {
        let (margin, rounds) = if self.level.is_founder {
            (0, self.config().voters().len())
        } else {
            (self.options.timeout.saturating_mul(4), 1)
        };
        self.level.higher().find(|level| (round as usize) < rounds && self.may_raise(*level, margin))
    }

    /// Returns true if a new block that needs `level` neither raises the service too early nor omits an overdue raise.
    pub(crate) fn judge_level(&mut self, proposer: Slot, level: FeatureLevel, may_omit: bool) -> bool {
        let proposed = self.level.proposed.entry(proposer).or_default();
        *proposed = level.max(*proposed);

        let needs_no_wait = self.level.is_founder && level <= self.options.permitted_level;
        let is_early = level > self.level.current && !needs_no_wait && !self.may_raise(level, 0);
        let is_late = !may_omit && self.level.higher().any(|due| due > level && self.has_waited(due, GRACE));
        !is_early && !is_late
    }

    /// Returns true if the service may be raised to `level`, and has been allowed to for `margin`.
    fn may_raise(&self, level: FeatureLevel, margin: u64) -> bool {
        // One of f+1 proposers is correct. Following them ends a dispute that a member causes by telling two stories.
        let proposers = self.level.proposed.values().filter(|proposed| **proposed >= level);
        proposers.count() > self.config().liars_max()
            || self.config().members().all(|(member, _)| self.has_supported(member, level, margin))
            || self.has_waited(level, margin)
    }

    /// Returns true if a live quorum has supported `level` for `margin` longer than it must wait for the other members.
    fn has_waited(&self, level: FeatureLevel, margin: u64) -> bool {
        let wait = if self.level.is_founder { margin } else { WAIT_FOR_ALL.saturating_add(margin) };
        let live = self.config().voters().keys().filter(|voter| self.progress(**voter).is_some());
        let supporters = live.filter(|voter| self.has_supported(**voter, level, wait));
        supporters.count() >= self.config().quorum()
    }

    /// Returns true if a member has announced `level` for at least `duration`. This replica counts at once, unless it
    /// holds the level.
    fn has_supported(&self, member: Slot, level: FeatureLevel, duration: u64) -> bool {
        if member == self.me {
            return level <= self.options.permitted_level;
        }
        let since = self.level.announced.get(&member).and_then(|levels| levels.get(&level));
        since.is_some_and(|since| self.now.since(*since) >= duration)
    }
}
