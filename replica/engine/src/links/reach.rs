//! Notices that a replica hears its leader, but that its own messages do not arrive.
//!
//! Such a replica has a leader as far as consensus knows, yet none of its requests can succeed. The echo of its probes
//! is the proof of a way back that needs no request.

use lockstep_consensus::Moment;
use lockstep_types::{Configuration, FaultModel, Slot, planted};

use super::Links;
use super::timing::exchange_time;

/// The election timeouts for which a replica hears its leader without an echo before it gives up.
const UNANSWERED_TIMEOUTS: u64 = 4;

/// The leader that is heard without an echo.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unanswered {
    leader: Slot,
    since: Moment,
}

impl Links {
    /// Notes the leader that this replica hears, and returns whether it has been unable to reach it for a while.
    pub fn check_reach(&mut self, now: Moment, leader: Option<Slot>, config: &Configuration) -> bool {
        // A leader of an earlier release sends no probes, and this replica has no link to itself.
        let Some((leader, link)) = leader.and_then(|leader| Some((leader, self.links.get(&leader)?))) else {
            self.unanswered = None;
            return false;
        };
        let is_answered = if config.fault_model() == FaultModel::Byzantine {
            // Any voter passes a request on, and a faulty leader could withhold its echo.
            self.live_voters(now, config).next().is_some()
        } else {
            link.meter.is_live(now)
        };
        let timeout = UNANSWERED_TIMEOUTS * self.options.election + exchange_time(&link.meter);
        let has_new_leader = self.unanswered.is_some_and(|unanswered| unanswered.leader != leader);
        if is_answered || has_new_leader {
            self.unanswered = None;
        }
        if is_answered || planted!("one-way-link-ready") {
            return false;
        }
        let unanswered = self.unanswered.get_or_insert(Unanswered { leader, since: now });
        now.since(unanswered.since) >= timeout
    }
}
