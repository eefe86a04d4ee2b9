//! Replica selection and backoff. The session uses one replica at a time, so that sequence numbers arrive in order.
//!
//! For example, with the targets A, B and C, of which A is the current one:
//!
//! | Event | Next target | Backoff |
//! |---|---|---|
//! | A refuses as unavailable, and names C as the leader | C | None, because it is the first failure |
//! | C refuses as overloaded | C | Yes |
//! | C answers | C | The next one starts from the minimum |
//! | C times out | A or B, and C cools down | None |

use std::collections::BTreeMap;

use crate::random::Random;
use crate::{Micros, Options, RefusalKind, Target};

/// Chooses the replica for the next attempt, and the earliest time to send it.
#[derive(Clone, Debug)]
pub(crate) struct Router {
    targets: Vec<Target>,
    /// The round-robin position in `targets`.
    position: usize,
    current: Option<Target>,
    /// Targets that recently failed, with the time until which each is avoided.
    cooldown: BTreeMap<Target, Micros>,
    /// The number of failures since the last answer.
    failures: u32,
    /// The number of timeouts since the last answer.
    timeouts: u32,
    /// The end of the current backoff.
    not_before: Micros,
}

impl Router {
    pub(crate) fn new() -> Self {
        Router {
            targets: Vec::new(),
            position: 0,
            current: None,
            cooldown: BTreeMap::new(),
            failures: 0,
            timeouts: 0,
            not_before: 0,
        }
    }

    pub(crate) fn set_targets(&mut self, targets: Vec<Target>, random: &mut Random) {
        self.position = random.below(targets.len() as u64) as usize;
        self.targets = targets;
    }

    /// Returns the end of the current backoff. Nothing may be sent earlier.
    pub(crate) fn not_before(&self) -> Micros {
        self.not_before
    }

    pub(crate) fn current(&self) -> Option<Target> {
        self.current
    }

    /// Returns the current target, choosing one first if necessary.
    pub(crate) fn target(&mut self, now: Micros) -> Option<Target> {
        if self.current.is_none() {
            self.current = self.rotate(now, |_| true);
        }
        self.current
    }

    /// Returns how long to wait for the current target's answer.
    pub(crate) fn attempt_timeout(&self, options: &Options) -> Micros {
        options.attempt_timeout << self.timeouts.min(2)
    }

    /// Resets the backoff after a successful answer.
    pub(crate) fn answered(&mut self) {
        self.failures = 0;
        self.timeouts = 0;
    }

    /// Switches to `target` unless it recently failed. Returns true if the current target changed.
    pub(crate) fn prefer(&mut self, now: Micros, target: Target) -> bool {
        if self.current == Some(target) || self.is_cooling_down(now, target) {
            return false;
        }
        self.current = Some(target);
        true
    }

    /// Switches to a target that has just answered.
    pub(crate) fn switch_to(&mut self, target: Target) {
        self.current = Some(target);
    }

    /// Switches to a target that has answered while the current one was silent.
    pub(crate) fn overtaken(&mut self, now: Micros, by: Target, options: &Options) {
        if let Some(silent) = self.current.replace(by) {
            self.start_cooldown(now, silent, options);
        }
    }

    /// Returns the next target that is neither the current one nor `excluded`, preferably one that has not failed.
    pub(crate) fn alternative(&mut self, now: Micros, excluded: impl Fn(Target) -> bool) -> Option<Target> {
        let current = self.current;
        self.rotate(now, |target| Some(target) != current && !excluded(target))
    }

    /// Handles a lost connection to the current target. Each other target is tried immediately; after that, backoff
    /// applies.
    pub(crate) fn disconnected(&mut self, now: Micros, target: Target, options: &Options, random: &mut Random) {
        self.start_cooldown(now, target, options);
        self.failures += 1;
        let target_count = u32::try_from(self.targets.len().max(1)).unwrap_or(u32::MAX);
        if self.failures >= target_count {
            self.delay(now, self.failures - target_count, options, random);
        }
        self.current = None;
    }

    /// Handles a timeout of the current target.
    pub(crate) fn timed_out(&mut self, now: Micros, target: Target, options: &Options) {
        self.start_cooldown(now, target, options);
        self.failures += 1;
        self.timeouts += 1;
        self.current = None;
    }

    /// Handles a refusal by the current target. Returns true if the session should switch targets.
    pub(crate) fn refused(
        &mut self,
        now: Micros,
        kind: RefusalKind,
        leader: Option<Target>,
        options: &Options,
        random: &mut Random,
    ) -> bool {
        let Some(current) = self.current else { return false };
        match kind {
            RefusalKind::Overloaded => {
                // Attempts that are refused together count as one failure.
                if self.not_before <= now {
                    self.delay(now, self.failures, options, random);
                    self.failures += 1;
                }
                return false;
            }
            RefusalKind::Unavailable => {}
            RefusalKind::Foreign => self.start_cooldown(now, current, options),
        }
        let hint = leader.filter(|hint| *hint != current && !self.is_cooling_down(now, *hint));
        // Follow the first hint immediately. Back off for later ones, because stale hints can form a cycle.
        if hint.is_none() || self.failures > 0 {
            self.delay(now, self.failures, options, random);
        }
        self.failures += 1;
        self.current = hint;
        true
    }

    fn start_cooldown(&mut self, now: Micros, target: Target, options: &Options) {
        self.cooldown.retain(|_, until| *until > now);
        self.cooldown.insert(target, now + options.cooldown);
    }

    fn is_cooling_down(&self, now: Micros, target: Target) -> bool {
        self.cooldown.get(&target).is_some_and(|until| *until > now)
    }

    /// Moves to the next eligible target in round-robin order. It takes one that is cooling down only if all are.
    fn rotate(&mut self, now: Micros, is_eligible: impl Fn(Target) -> bool) -> Option<Target> {
        let count = self.targets.len();
        let positions = || (1..=count).map(|step| (self.position + step) % count);
        let eligible = || positions().filter(|position| is_eligible(self.targets[*position]));
        let healthy = eligible().find(|position| !self.is_cooling_down(now, self.targets[*position]));
        self.position = healthy.or_else(|| eligible().next())?;
        Some(self.targets[self.position])
    }

    /// Starts an exponential backoff. Half of the delay is jitter, so that the clients of a failed leader do not all
    /// retry at once.
    fn delay(&mut self, now: Micros, doublings: u32, options: &Options, random: &mut Random) {
        let factor = 1 << doublings.min(20);
        let delay = options.backoff_min.saturating_mul(factor).min(options.backoff_max);
        let jittered = delay / 2 + random.below(delay / 2 + 1);
        self.not_before = self.not_before.max(now + jittered);
    }
}
