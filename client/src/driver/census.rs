//! Chooses the service of a client that was not given its id.
//!
//! One of the endpoints may have passed to another service. The first replica to answer therefore does not decide: the
//! client uses the service that most endpoints name, and none while two are level.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lockstep_session::Target;
use lockstep_types::ServiceId;

use crate::connection::Event;
use crate::pool::Pool;

/// How long after the first answer the client waits for endpoints that could change the result.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// The answers so far.
#[derive(Debug, Default)]
pub(super) struct Census {
    /// The service of each peer. It still counts after the peer has failed.
    services: BTreeMap<Target, ServiceId>,
    /// The events that brought those answers, for the peers that are still connected.
    held: BTreeMap<Target, Event>,
    ends_at: Option<Instant>,
}

impl Census {
    /// Returns the event, unless it must wait for the choice.
    pub(super) fn screen(&mut self, event: Event, pool: &mut Pool, now: Instant) -> Option<Event> {
        if pool.service().is_some() {
            return Some(event);
        }
        match &event {
            Event::Up { target, located, .. } | Event::Located { target, located } => {
                if let Some(service) = located.service {
                    // A call that times out before the choice shows this status.
                    let status = format!("it serves service {service}; list the replicas of only one service");
                    pool.record_status(*target, &status);
                    self.ends_at.get_or_insert(now + WAIT_MAX);
                    self.services.insert(*target, service);
                    self.held.insert(*target, event);
                    return None;
                }
            }
            Event::Down { target, .. } => {
                self.held.remove(target);
            }
            Event::Leader { .. } | Event::Answers { .. } | Event::Signed { .. } | Event::Resolved { .. } => {}
        }
        Some(event)
    }

    /// Returns the time at which [`Self::decide`] stops waiting.
    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        self.ends_at.filter(|at| *at > now)
    }

    /// Gives the pool its service if the result is clear, and then returns the events that have waited.
    pub(super) fn decide(&mut self, pool: &mut Pool, now: Instant) -> Vec<Event> {
        let Some(ends_at) = self.ends_at else { return Vec::new() };
        let votes = |service: &ServiceId| self.services.values().filter(|named| *named == service).count();
        let Some(&favourite) = self.services.values().max_by_key(|service| votes(service)) else { return Vec::new() };
        let rivals = self.services.values().filter(|service| **service != favourite);
        let rival_votes = rivals.map(votes).max().unwrap_or(0);

        // The pool still takes a peer for untried while its event is held here, although that peer has voted.
        let untried_voters = self.services.keys().filter(|target| pool.is_untried(**target)).count();
        let outstanding_votes = if now < ends_at { pool.untried_endpoints().saturating_sub(untried_voters) } else { 0 };
        if votes(&favourite) <= rival_votes + outstanding_votes {
            return Vec::new();
        }

        pool.adopt(favourite);
        // The `Up` events of other services are passed on, because the pool closes those connections when it gets them.
        let is_foreign =
            |event: &Event| matches!(event, Event::Located { located, .. } if located.service != Some(favourite));
        let held = std::mem::take(self).held;
        held.into_values().filter(|event| !is_foreign(event)).collect()
    }
}
