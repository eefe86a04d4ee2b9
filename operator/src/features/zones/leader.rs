//! Plans the transfer of leadership to `spec.consensus.preferredLeaderZone`, without I/O.
//!
//! A transfer pauses writes and is never urgent. It waits until the operator has been idle for a while, with the same
//! view and the same pods, so it cannot undo the transfer of a rollout. Each attempt doubles that wait, even if it
//! succeeds, because a zone with bad links may lose leadership again and again.
//!
//! ```text
//! Earlier attempts   0      1       2       3       4       5        6 or more
//! Steady for         30 s   1 min   2 min   4 min   8 min   16 min   30 min
//! ```
//!
//! The count returns to zero once the service has been steady for ten minutes with its leader in the zone.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use lockstep_api::reason::Reason;
use lockstep_types::{ReplicaId, View};

use super::node_name;
use crate::conditions::{Draft, LEADER_IN_PREFERRED_ZONE, Report};
use crate::model::node::{Node, Nodes, ZONE};
use crate::model::observed::{Observed, Replica};
use crate::model::problem::quoted;
use crate::model::validate::Service;

/// The time for which a service must be steady before the first attempt.
const STEADY_MIN: Duration = Duration::from_secs(30);
/// The longest time for which it must be steady before a later attempt.
const STEADY_MAX: Duration = Duration::from_secs(1800);
/// The time for which a leader must stay in the zone before earlier attempts are forgotten.
const SETTLED_AFTER: Duration = Duration::from_secs(600);
/// The delay after which the status shows the result of an attempt.
const RECHECK: Duration = Duration::from_secs(1);

/// What to do about the leader's zone.
#[derive(Debug, PartialEq, Eq)]
pub enum Plan {
    /// The leader is in the zone.
    Stay,
    /// The service is not steady yet, or no voter in the zone is fit to lead.
    Wait,
    /// The same, after an attempt that failed with this message.
    Retry(String),
    /// The operator may not read nodes.
    Forbidden,
    /// The voters are only in these other zones.
    NoVoter(Vec<String>),
    /// Transfer leadership between the pods of these ordinals.
    Transfer { from: usize, to: usize, target: ReplicaId },
}

/// The memory that spaces the transfers of one service.
#[derive(Debug, Default)]
pub struct TransferBackoff {
    /// The preferred zone that the other fields refer to.
    zone: Option<String>,
    steady: Option<Steady>,
    attempts: u32,
    /// The error of the last attempt.
    failure: Option<String>,
    has_just_attempted: bool,
}

/// A period in which the operator was idle, and neither the view nor a pod changed.
#[derive(Debug)]
struct Steady {
    since: Instant,
    view: View,
    pods: Vec<String>,
}

impl TransferBackoff {
    /// Records an observation.
    pub fn track(&mut self, service: &Service, observed: &Observed, nodes: &Nodes, is_idle: bool, now: Instant) {
        if self.zone != service.consensus.preferred_leader_zone {
            *self =
                TransferBackoff { zone: service.consensus.preferred_leader_zone.clone(), ..TransferBackoff::default() };
        }
        self.has_just_attempted = false;
        let Some(zone) = &self.zone else { return };
        let leader = leader(service, observed);

        // A steady period goes on only while the view and the pods stay the same.
        let previous = self.steady.take();
        if is_idle && let Some((_, &Replica { view, .. })) = leader {
            let pods: Vec<String> = observed.pods.values().map(|pod| pod.uid.clone()).collect();
            self.steady = match previous {
                Some(steady) if steady.view == view && steady.pods == pods => Some(steady),
                _ => Some(Steady { since: now, view, pods }),
            };
        }

        let is_leader_in_zone = leader.is_some_and(|(ordinal, _)| node(observed, nodes, ordinal).zone() == Some(zone));
        if is_leader_in_zone {
            self.failure = None;
            if self.is_steady_for(SETTLED_AFTER, now) {
                self.attempts = 0;
            }
        }
    }

    /// Records an attempt to transfer leadership, with its error if it failed.
    pub fn attempted(&mut self, failure: Option<String>) {
        self.attempts = self.attempts.saturating_add(1);
        self.steady = None;
        self.failure = failure;
        self.has_just_attempted = true;
    }

    /// Returns the delay before the next step, if the usual interval is too long.
    pub fn recheck(&self) -> Option<Duration> {
        self.has_just_attempted.then_some(RECHECK)
    }

    fn is_due(&self, now: Instant) -> bool {
        let doubled = STEADY_MIN.saturating_mul(2_u32.saturating_pow(self.attempts));
        self.is_steady_for(doubled.min(STEADY_MAX), now)
    }

    fn is_steady_for(&self, time: Duration, now: Instant) -> bool {
        self.steady.as_ref().is_some_and(|steady| now >= steady.since + time)
    }
}

/// Returns the plan, or `None` if the service is stopped or prefers no zone. `backoff` must have tracked `observed`.
pub fn plan(
    service: &Service,
    observed: &Observed,
    nodes: &Nodes,
    backoff: &TransferBackoff,
    now: Instant,
) -> Option<Plan> {
    debug_assert_eq!(backoff.zone, service.consensus.preferred_leader_zone, "the backoff must have tracked this spec");
    if service.is_stopped() {
        return None;
    }
    let zone = service.consensus.preferred_leader_zone.as_deref()?;
    if nodes.values().any(|node| *node == Node::Forbidden) {
        return Some(Plan::Forbidden);
    }

    let wait = match &backoff.failure {
        Some(failure) => Plan::Retry(failure.clone()),
        None => Plan::Wait,
    };
    let (Some((from, leader)), Some(genesis)) = (leader(service, observed), &service.recorded) else {
        return Some(wait);
    };
    if node(observed, nodes, from).zone() == Some(zone) {
        return Some(Plan::Stay);
    }
    if backoff.steady.is_none() || nodes.values().any(|node| *node == Node::Unknown) {
        return Some(wait);
    }

    // Every pod of a steady service holds a voter.
    let zones: BTreeSet<&str> = nodes.values().filter_map(Node::zone).collect();
    if !zones.contains(zone) {
        return Some(Plan::NoVoter(zones.into_iter().map(str::to_owned).collect()));
    }

    let is_fit = |&(ordinal, replica): &(usize, &Replica)| {
        let report = observed.details.reports.get(&ordinal);
        let usage = report.and_then(|report| report.usage);
        matches!(node(observed, nodes, ordinal), Node::Found { zone: Some(own), is_cordoned: false } if own == zone)
            && observed.is_ready(ordinal, genesis)
            && observed.pods[&ordinal].stable
            && replica.caught_up
            && leader.connected_peers.contains(&replica.id)
            && usage.is_none_or(|usage| !usage.disk_low)
            && !observed.is_degraded(ordinal)
    };
    let fit: Vec<_> = observed.replicas().filter(is_fit).collect();
    if fit.is_empty() || !backoff.is_due(now) {
        return Some(wait);
    }
    // The voters take turns, in case one of them cannot hold on to leadership.
    let (to, target) = fit[backoff.attempts as usize % fit.len()];
    Some(Plan::Transfer { from, to, target: target.id })
}

fn leader<'a>(service: &Service, observed: &'a Observed) -> Option<(usize, &'a Replica)> {
    // Validation forbids a preferred zone together with `spec.site`, so the leader is local.
    let ordinal = observed.leader(service.recorded.as_ref()?)?.local()?;
    Some((ordinal, observed.replica(ordinal)?))
}

fn node<'a>(observed: &Observed, nodes: &'a Nodes, ordinal: usize) -> &'a Node {
    node_name(observed, ordinal).and_then(|name| nodes.get(name)).unwrap_or(&Node::Unknown)
}

impl Report for Plan {
    fn write(&self, Draft { service, list, .. }: &mut Draft<'_>) {
        let zone = service.consensus.preferred_leader_zone.as_deref().unwrap_or_default();
        let (reason, message) = match self {
            Plan::Stay => (Reason::LeaderInZone, format!("the leader is in zone {zone}")),
            Plan::Wait | Plan::Transfer { .. } => (
                Reason::WaitingToMoveLeader,
                format!(
                    "leadership moves to zone {zone} once the service is steady, and a voter there has caught up, has \
                     disk space and runs on a node that is not cordoned"
                ),
            ),
            Plan::Retry(failure) => (Reason::LeaderNotMoved, format!("{}; the operator retries", quoted(failure))),
            Plan::Forbidden => (
                Reason::ZonesUnreadable,
                "spec.consensus.preferredLeaderZone has no effect, because the operator may not read nodes; allow it \
                 to get nodes, or remove the field"
                    .to_owned(),
            ),
            Plan::NoVoter(zones) if zones.is_empty() => {
                (Reason::NoVoterInZone, format!("no voter is in zone {zone}; give their nodes the label {ZONE}"))
            }
            Plan::NoVoter(zones) => (
                Reason::NoVoterInZone,
                format!(
                    "no voter is in zone {zone}; move a replica there, or set spec.consensus.preferredLeaderZone to \
                     one of {}",
                    zones.join(", ")
                ),
            ),
        };
        list.push(LEADER_IN_PREFERRED_ZONE, *self == Plan::Stay, reason, &message);
    }
}
