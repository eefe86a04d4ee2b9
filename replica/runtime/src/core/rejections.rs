//! Rate-limited logging of the peer messages that consensus rejects.
//!
//! Most rejections are routine. After a view change or a membership change, messages that were already in flight arrive
//! too late. The log level therefore depends on the reason. A faulty peer can cause thousands of rejections per second,
//! so each reason has a [`RateLimit`]. The next line for that reason says how many were suppressed in between. The
//! metric `lockstep_peer_messages_rejected_total` counts all of them.

use std::collections::BTreeMap;

use lockstep_consensus::{Moment, Reject};
use lockstep_engine::RejectedMessage;

use super::rate_limit::RateLimit;

/// The rate limiter's state for each reason that has occurred.
#[derive(Debug, Default)]
pub(super) struct RejectionLog {
    reasons: BTreeMap<&'static str, RateLimit>,
}

impl RejectionLog {
    /// Logs a rejected message, unless its reason was logged recently.
    pub fn record(&mut self, now: Moment, rejected: RejectedMessage) {
        let RejectedMessage { from, reject } = rejected;
        let reason = reject.reason();
        let Some(suppressed) = self.admit(now, reason) else { return };
        match reject {
            // A correct peer never sends these.
            Reject::FarView { .. } | Reject::InvalidBlock { .. } => {
                tracing::warn!(peer = %from, %reason, detail = %reject, suppressed, "rejected an invalid message");
            }
            // A race with a view change can cause these, but rarely.
            Reject::BelowCommitted { .. } | Reject::OtherChain { .. } => {
                tracing::info!(peer = %from, %reason, detail = %reject, suppressed, "ignored a conflicting message");
            }
            Reject::StaleView { .. }
            | Reject::WrongLeader { .. }
            | Reject::UnknownSlot { .. }
            | Reject::Removed { .. }
            | Reject::NotAVoter
            | Reject::Unexpected
            | Reject::Change(_)
            | Reject::NotReady => {
                tracing::debug!(peer = %from, %reason, detail = %reject, suppressed, "ignored an outdated message");
            }
        }
    }

    /// Decides whether to log a rejection. If so, returns the number that were suppressed since the previous line.
    fn admit(&mut self, now: Moment, reason: &'static str) -> Option<u64> {
        self.reasons.entry(reason).or_default().admit(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::rate_limit::LOG_INTERVAL_MICROS;

    const START: Moment = Moment::from_micros(0);

    #[test]
    fn next_line_reports_the_suppressed_count() {
        let mut log = RejectionLog::default();
        assert_eq!(log.admit(START, "stale_view"), Some(0));
        for micros in [0, 1, LOG_INTERVAL_MICROS - 1] {
            assert_eq!(log.admit(START.plus(micros), "stale_view"), None);
        }
        assert_eq!(log.admit(START.plus(LOG_INTERVAL_MICROS), "stale_view"), Some(3));
        assert_eq!(log.admit(START.plus(2 * LOG_INTERVAL_MICROS), "stale_view"), Some(0));
    }

    #[test]
    fn quiet_period_does_not_allow_a_burst() {
        let mut log = RejectionLog::default();
        assert_eq!(log.admit(START, "stale_view"), Some(0));
        let later = START.plus(100 * LOG_INTERVAL_MICROS);
        assert_eq!(log.admit(later, "stale_view"), Some(0));
        assert_eq!(log.admit(later, "stale_view"), None);
    }

    #[test]
    fn reasons_are_limited_separately() {
        let mut log = RejectionLog::default();
        assert_eq!(log.admit(START, "stale_view"), Some(0));
        assert_eq!(log.admit(START, "stale_view"), None);
        assert_eq!(log.admit(START, "invalid_block"), Some(0));
        assert_eq!(log.admit(START.plus(LOG_INTERVAL_MICROS), "invalid_block"), Some(0));
    }
}
