//! Checks the latency of requests, and how often leadership moves.

use std::collections::BTreeMap;

use lockstep_engine::Token;
use lockstep_types::Slot;

use crate::Micros;
use crate::checkers::{Violation, require};

/// A request that must be answered in time.
struct Expectation {
    replica: Slot,
    sent: Micros,
    limit: Micros,
    /// Whether an event has excused it. It may then be refused, or answered only after the excused time.
    is_excused: bool,
    property: &'static str,
}

/// The requests in progress, and the history of leadership.
#[derive(Default)]
pub(super) struct Checker {
    /// Requests that are sent before this time may fail, or wait until then.
    excused_until: Micros,
    expected: BTreeMap<Token, Expectation>,
    /// The number of requests that have succeeded in time.
    pub served: u64,
    /// The time of the last success, and the longest that the service may go without one.
    silence: Option<(Micros, Micros)>,
    leader: Option<Slot>,
    leader_changes: usize,
    /// The number of changes that the events so far justify.
    leader_changes_max: usize,
    /// A replica that must not become the leader.
    pub barred: Option<Slot>,
}

impl Checker {
    /// Notes an event after which requests may fail until `until`, and leadership may move `leader_changes` times.
    pub fn excuse(&mut self, until: Micros, leader_changes: usize) {
        self.excused_until = self.excused_until.max(until);
        self.expected.values_mut().for_each(|request| request.is_excused = true);
        self.leader_changes_max += leader_changes;
    }

    /// Demands a success at least this often from now on, even while latency is excused.
    pub fn limit_silence(&mut self, now: Micros, limit: Micros) {
        self.silence = Some((now, limit));
    }

    pub fn excused_until(&self) -> Micros {
        self.excused_until
    }

    /// Notes a request that violates `property` unless it succeeds within `limit`.
    pub fn expect(&mut self, now: Micros, token: Token, replica: Slot, limit: Micros, property: &'static str) {
        let is_excused = now < self.excused_until;
        self.expected.insert(token, Expectation { replica, sent: now, limit, is_excused, property });
    }

    /// Stops checking the requests of a replica that has failed, or has said that it is not ready.
    pub fn release(&mut self, replica: Slot) {
        self.expected.retain(|_, request| request.replica != replica);
    }

    /// Notes an answer. `refusal` describes it unless it is a success.
    pub fn on_answer(&mut self, now: Micros, token: Token, refusal: Option<String>) -> Result<(), Violation> {
        self.check_latency(now)?;
        if refusal.is_none()
            && let Some((last_success, _)) = &mut self.silence
        {
            *last_success = now;
        }
        let Some(Expectation { replica, sent, is_excused, property, .. }) = self.expected.remove(&token) else {
            return Ok(());
        };
        if is_excused {
            return Ok(());
        }
        require!(refusal.is_none(), property, "{replica} answers the request of {sent} with {refusal:?}");
        self.served += 1;
        Ok(())
    }

    pub fn check_latency(&self, now: Micros) -> Result<(), Violation> {
        for Expectation { replica, sent, limit, is_excused, property } in self.expected.values() {
            let start = if *is_excused { self.excused_until } else { *sent };
            require!(now <= start + limit, property, "{replica} has not answered the request of {sent} in {limit} µs");
        }
        if let Some((last_success, limit)) = self.silence {
            require!(now - last_success <= limit, "progress", "no request has succeeded since {last_success}");
        }
        Ok(())
    }

    /// Returns the replica that has built the newest committed block.
    pub fn leader(&self) -> Option<Slot> {
        self.leader
    }

    /// Notes the builder of the newest committed block.
    pub fn on_leader(&mut self, leader: Slot) -> Result<(), Violation> {
        let previous = self.leader.replace(leader);
        if previous.is_none_or(|previous| previous == leader) {
            return Ok(());
        }
        require!(self.barred != Some(leader), "leadership goes to a replica that can serve", "{leader} leads");
        self.leader_changes += 1;
        require!(
            self.leader_changes <= self.leader_changes_max,
            "leadership moves only when that helps",
            "the move to {leader} is number {}",
            self.leader_changes
        );
        Ok(())
    }
}
