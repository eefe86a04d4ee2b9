//! Decides when event streams must end, so that their clients resume on another replica.

use std::time::Duration;

use lockstep_consensus::Standing;
use tokio::time::Instant;

use crate::Ingress;
use crate::replica::{Published, Stage};

/// A stream ends once this replica has been unable to deliver new events for this long.
const OUTAGE_MAX: Duration = Duration::from_secs(3);

/// The result of the previous checks.
#[derive(Default)]
pub struct StreamHealth {
    /// The start of the current outage, during which this replica cannot deliver new events.
    outage_since: Option<Instant>,
    /// Whether the stream stays healthy without a leader.
    ignores_leader: bool,
    /// Whether it is an outage that the replica refuses reads.
    needs_reads: bool,
}

impl StreamHealth {
    /// Returns the health of streams that wait while there is no leader.
    pub fn ignoring_the_leader() -> Self {
        StreamHealth { ignores_leader: true, ..StreamHealth::default() }
    }

    /// Returns the health of live queries, which are not woken while the state lags.
    pub(crate) fn for_queries() -> Self {
        StreamHealth { needs_reads: true, ..StreamHealth::default() }
    }

    /// Returns whether this replica can deliver new events, or an error if clients should go elsewhere. The error
    /// completes a sentence that starts with "this replica".
    pub fn check(&mut self, ingress: &Ingress, published: &Published) -> Result<bool, &'static str> {
        if ingress.stage() >= Stage::Draining {
            return Err("is shutting down");
        }
        let status = published.summary.borrow();
        if status.standing == Standing::Removed {
            return Err("was removed from the service");
        }
        if status.is_halted {
            return Err("has halted because its state may be wrong");
        }
        let core_idle = ingress.replica.core_idle();
        let outages = [
            (status.leader.is_none() && !self.ignores_leader, "has no leader"),
            (status.is_stalled, "cannot execute requests"),
            (status.refuses_reads && self.needs_reads, "is catching up"),
            (core_idle >= OUTAGE_MAX, "has an unresponsive core thread"),
        ];
        let Some((_, reason)) = outages.into_iter().find(|(applies, _)| *applies) else {
            self.outage_since = None;
            return Ok(true);
        };
        let outage_since = self.outage_since.get_or_insert_with(Instant::now);
        if outage_since.elapsed() >= OUTAGE_MAX { Err(reason) } else { Ok(false) }
    }
}
