//! Checks of a service that runs the etcd machine.
//!
//! A model executes the committed log. Receipts, the replicas' keys, leases and users, and the responses of watches
//! must equal those of the model. The model expires leases by the ticks in the log, so each expiry is also checked
//! against simulated time.

mod model;
mod users;
mod watches;

use std::collections::BTreeMap;

use lockstep_engine::AppliedBlock;
use lockstep_etcd::auth::Change;
use lockstep_etcd::{Budget, Error, Guard, Receipt, Request, View, pb};
use lockstep_machine::Key;
use lockstep_types::{Command, FeatureLevel, Height, Outcome, SessionId, block};

pub(crate) use model::EtcdModel;

use super::{Violation, require};
use crate::counters::{Counters, Kind};
use crate::{Micros, SECOND};

/// A point in a run, on the scales against which leases are checked.
#[derive(Clone, Copy, Debug, Default)]
pub struct Instant {
    /// The simulated time.
    elapsed: Micros,
    /// The part of that time in which some replica was a leader.
    led: Micros,
    /// The number of views that have committed a block.
    views: u64,
    /// The number of ticks.
    ticks: u64,
}

/// The history of the etcd workload.
#[derive(Debug)]
pub struct EtcdChecker {
    pub(crate) model: EtcdModel,
    now: Instant,
    /// The view of the last committed block.
    view: lockstep_types::View,
    level: FeatureLevel,
    /// The maximum rate of a replica's clock, per mille.
    clock_rate: u64,
    /// The time at which each request was first sent.
    sent: BTreeMap<(SessionId, u64), Instant>,
    results: BTreeMap<(SessionId, u64), Result<Receipt, Error>>,
}

impl EtcdChecker {
    /// Creates a checker for replicas whose clocks run fast by at most `drift` per mille.
    pub fn new(drift: u64) -> Self {
        EtcdChecker {
            model: EtcdModel::new(),
            now: Instant::default(),
            view: lockstep_types::View::ZERO,
            level: FeatureLevel::default(),
            clock_rate: 1_000 + drift,
            sent: BTreeMap::new(),
            results: BTreeMap::new(),
        }
    }

    /// Returns the current time.
    pub fn now(&self) -> Instant {
        self.now
    }

    /// Lets simulated time pass.
    pub fn pass(&mut self, duration: Micros, has_leader: bool) {
        self.now.elapsed += duration;
        if has_leader {
            self.now.led += duration;
        }
    }

    /// Records a command that a client sends.
    pub(super) fn on_submit(&mut self, session: SessionId, sequence: u64) {
        self.sent.entry((session, sequence)).or_insert(self.now);
    }

    /// Executes a block on the model when the first replica has applied it.
    pub(super) fn on_commit(&mut self, applied: &AppliedBlock, counters: &mut Counters) -> Result<(), Violation> {
        let AppliedBlock { block, body, executed, failed_timers, .. } = applied;
        require!(failed_timers.is_empty(), "leases match the model", "timers fail in {block}: {failed_timers:?}");
        if block.view != self.view {
            self.view = block.view;
            self.now.views += 1;
        }
        let mut requests = BTreeMap::new();
        for command in block::decode_body(body.clone()).expect("an applied block is valid") {
            match Command::decode(command).expect("the simulator sends only valid commands") {
                // A tick comes before the requests of its block.
                Command::Tick { elapsed } => self.tick(elapsed, counters)?,
                Command::SetFeatureLevel { level } => self.level = self.level.max(level),
                Command::Execute { session, sequence, body, .. } => _ = requests.insert((session, sequence), body),
                _ => {}
            }
        }
        for id in executed {
            let (guard, request) = Guard::split(&requests[id]);
            let request = Request::decode(request).expect("the simulator sends only valid requests");
            let result = match self.admit(guard, &request) {
                Ok(()) => self.execute(&request, self.sent[id], counters),
                Err(refusal) => Err(refusal),
            };
            counters.add_many(Kind::GuardCurrent, (guard.0.is_some() && result.is_ok()).into());
            counters.add_many(Kind::GuardOutdated, (result == Err(Error::AuthOldRevision)).into());
            counters.add_many(Kind::GuardMissing, (result == Err(Error::UserEmpty)).into());
            self.results.insert(*id, result.map(|receipt| Receipt { height: block.height, ..receipt }));
        }
        Ok(())
    }

    fn admit(&self, guard: Guard, request: &Request) -> Result<(), Error> {
        let is_unknown = match request {
            Request::Elected => self.level < FeatureLevel::ETCD_TTL_RESTART,
            Request::Auth(_) => self.level < FeatureLevel::ETCD_USERS,
            _ => false,
        };
        if is_unknown {
            return Err(Error::UnknownRequest);
        }
        self.model.users.admit(guard, request)
    }

    /// Executes a committed request that a client first sent at the time `sent`.
    ///
    /// # Errors
    /// The request must fail with this error.
    pub fn execute(&mut self, request: &Request, sent: Instant, counters: &mut Counters) -> Result<Receipt, Error> {
        let receipt = self.model.execute(request, sent)?;
        match request {
            Request::Operation(_) => counters.add_many(Kind::Revision, (receipt.revision > receipt.base).into()),
            Request::Compact { .. } => counters.add(Kind::HistoryCompacted),
            Request::KeepAlive { .. } => counters.add_many(Kind::LeaseRenewed, (receipt.results != [0]).into()),
            Request::Revoke { .. } => counters.add(Kind::LeaseRevoked),
            Request::Auth(change) => counters.add_many(Kind::Login, matches!(**change, Change::Login(_)).into()),
            Request::Grant { .. } | Request::Reclaim | Request::Elected => {}
        }
        Ok(receipt)
    }

    /// Executes a committed tick.
    ///
    /// # Errors
    /// The tick expires a lease too early.
    pub fn tick(&mut self, elapsed: Micros, counters: &mut Counters) -> Result<(), Violation> {
        self.now.ticks += 1;
        for (id, lease, keys) in self.model.tick(elapsed) {
            let now = self.now;
            let sent = lease.sent;
            let lifetime = lease.lifetime();
            let passed = now.elapsed - sent.elapsed;
            let led = now.led - sent.led;
            // Each tick can gain a microsecond from the rounding of clock readings.
            let is_enough = |time: Micros| time * self.clock_rate / 1_000 + (now.ticks - sent.ticks) >= lifetime;
            require!(is_enough(passed), "no lease expires early", "lease {id} lasts {passed} of {lifetime} µs");
            require!(
                is_enough(led),
                "an outage expires no lease",
                "lease {id} expires after {led} of {lifetime} µs with a leader"
            );
            counters.add(Kind::LeaseExpired);
            counters.add_many(Kind::LeaseRestarted, lease.was_restarted().into());
            counters.add_many(Kind::LeaseAtLimit, lease.is_at_limit().into());
            counters.add_many(Kind::LeaseExpiredWithKeys, (keys > 1).into());
            counters.add_many(Kind::LeaseSpannedElection, (now.views > sent.views).into());
            counters.add_many(Kind::LeaseSpannedOutage, (passed - led > 2 * SECOND).into());
        }
        Ok(())
    }

    /// Checks that the reply to a request, or its failure, is the model's.
    pub(super) fn check_outcome(&self, session: SessionId, sequence: u64, outcome: &Outcome) -> Result<(), Violation> {
        let result = match outcome {
            Outcome::Replied { reply } => Receipt::decode(reply).map(Ok),
            Outcome::Failed { failure } => Error::of(failure).map(Err),
            _ => return Ok(()),
        };
        let expected = self.results.get(&(session, sequence));
        require!(
            expected.is_some() && result.as_ref() == expected,
            "replies match the model",
            "{session}/{sequence} gets {result:?}, not {expected:?}"
        );
        Ok(())
    }

    /// Checks that the leases, users and keys equal the model's after the last committed block, which has this height.
    pub(crate) fn check_state(&self, view: View<'_>, height: Height) -> Result<(), Violation> {
        let model = &self.model;
        let found: Vec<(i64, Vec<Key<'_>>)> = view.leases().map(|id| (id, view.attached(id).collect())).collect();
        let attached = |id: &i64| (*id, model.attached(*id).map(|key| Key::from(&**key)).collect());
        let expected: Vec<(i64, Vec<Key<'_>>)> = model.leases.keys().map(attached).collect();
        require!(found == expected, "leases match the model", "block {height} leaves {found:?}, not {expected:?}");

        let found = &model.users.found_in(view);
        let expected = &model.users;
        require!(found == expected, "users match the model", "block {height} leaves {found:?}, not {expected:?}");

        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let keys = lockstep_etcd::range(view, &all, None, &mut Budget { entries: u64::MAX, bytes: usize::MAX });
        let found = (view.head().revision, view.head().compacted, keys.map(|response| response.kvs));
        let expected = (model.revision(), model.compacted(), Ok(Vec::from_iter(model.keys.values().cloned())));
        require!(found == expected, "keys match the model", "block {height} leaves {found:?}, not {expected:?}");
        Ok(())
    }
}
