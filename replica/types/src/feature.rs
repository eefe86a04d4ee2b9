//! Feature levels, which let replicas of different releases run one service
//! (`docs/internals/protocol.md#feature-levels`).

use core::fmt;

/// The set of commands and formats that a service uses. The level is replicated state and only increases.
///
/// A leader raises it with [`Command::SetFeatureLevel`](crate::Command) once every member supports the new level. Until
/// then, a replica treats the commands of that level as malformed, exactly as an older release does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FeatureLevel(u16);

impl FeatureLevel {
    /// Sessions, plain requests and snapshot format 1.
    pub const BASE: FeatureLevel = FeatureLevel(1);
    /// Adds the service clock, timers, events, idempotency keys, uploaded code and snapshot format 2.
    pub const MACHINES: FeatureLevel = FeatureLevel(2);
    /// Adds the state quota, refusals for low disk space and snapshot format 3.
    pub const QUOTAS: FeatureLevel = FeatureLevel(3);
    /// Adds the import of a state and snapshot format 4.
    pub const IMPORTS: FeatureLevel = FeatureLevel(4);
    /// Adds snapshot format 5, imports that skip revisions and event numbers, backoff for failed timers, and higher
    /// limits for idempotency keys and for etcd's deletes. In the Byzantine model, it adds ticks, and budgets that
    /// replayed frames cannot use up. For a user's machine, it adds callers, the outbox and backfills. For etcd's API,
    /// it adds users and roles, larger transactions, and the restart of TTLs after an election.
    pub const CLOCKS: FeatureLevel = FeatureLevel(5);
    /// Adds snapshot format 6 and code for version 0.3.0 of the world. For the outbox, it adds recorded attempts,
    /// deadlines, the order of answers, and a share of the quota for each destination. It also shares the session
    /// table and the idempotency keys among clients, lifts the limit on the number of timers, and adds indexes,
    /// schedules, users and guests.
    pub const DEADLINES: FeatureLevel = FeatureLevel(6);
    /// The highest level that this release supports.
    pub const LATEST: FeatureLevel = FeatureLevel::DEADLINES;

    /// Returns the level with this number.
    pub const fn new(level: u16) -> Self {
        FeatureLevel(level)
    }

    /// Returns the number.
    pub const fn get(self) -> u16 {
        self.0
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        FeatureLevel::BASE
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
