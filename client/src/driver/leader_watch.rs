//! Tells calls that bypass the session when the leader that they wait for has been replaced.
//!
//! While such a call is late, the driver asks the other replicas who leads. That costs the same for any number of
//! calls, and no call is repeated because the service is slow.

use std::time::{Duration, Instant};

use lockstep_session::Target;
use tokio::sync::oneshot;

use crate::pool::Pool;

/// The interval at which the other replicas are asked.
const ASK_INTERVAL: Duration = Duration::from_millis(50);

/// The late calls, each with the leader that it waits for.
#[derive(Debug, Default)]
pub(super) struct LeaderWatch {
    calls: Vec<(Target, oneshot::Sender<()>)>,
    ask_at: Option<Instant>,
}

impl LeaderWatch {
    pub(super) fn add(&mut self, leader: Target, replaced: oneshot::Sender<()>) {
        self.calls.push((leader, replaced));
    }

    /// Notifies the calls whose leader has been replaced, and asks the replicas if that is due. Returns the time of the
    /// next call.
    pub(super) fn poll(&mut self, now: Instant, pool: &Pool) -> Option<Instant> {
        if self.calls.is_empty() {
            return None;
        }
        let leader = pool.leader();
        let is_replaced = |old: Target| leader.is_some_and(|leader| leader != old);
        let finished = self.calls.extract_if(.., |(old, call)| is_replaced(*old) || call.is_closed());
        for (_, replaced) in finished {
            let _ = replaced.send(());
        }

        let (silent, _) = self.calls.first()?;
        let is_due = self.ask_at.is_none_or(|at| at <= now);
        if is_due {
            self.ask_at = Some(now + ASK_INTERVAL);
            for target in pool.targets().into_iter().filter(|target| target != silent) {
                pool.ask_leader(target, *silent);
            }
        }
        self.ask_at
    }
}
