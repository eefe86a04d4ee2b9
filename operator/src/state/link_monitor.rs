//! Remembers the tests of the links between replicas, and decides when a missing link is more than a reconnection.
//!
//! In the Byzantine model, a faulty replica can cut and restore its links at will, or claim to. Each time that links go
//! missing again, they therefore count as missing for twice as long after their return. That bounds how often such a
//! replica can change a condition, without believing that a link works while one of its ends denies it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lockstep_api::reason::Reason;
use lockstep_types::FaultModel;

use crate::model::observed::links::{MissingLinks, PROLONGED_AFTER, PeerLink};
use crate::model::validate::Service;

/// The time that two running replicas get to connect.
const GRACE: Duration = Duration::from_secs(30);
/// The time for which a successful test stands.
const TEST_INTERVAL: Duration = Duration::from_secs(15);
/// The interval of reconciles while a link may be reconnecting, which no watch event marks.
const RECHECK: Duration = Duration::from_secs(2);
/// The bounds of the time for which a link that has returned still counts as missing, after a relapse.
const HOLD_MIN: Duration = Duration::from_secs(60);
const HOLD_MAX: Duration = Duration::from_secs(3600);
/// The time after which a missing link is not a relapse any more.
const RELAPSE_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// What one observation shows about a link between two running members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Works,
    Missing,
    /// The link was not tested, or its test had no result.
    Unknown,
}

/// The links of one service.
#[derive(Debug, Default)]
pub struct LinkMonitor {
    /// The start of the last test of each link that is not known to be missing.
    tested_at: BTreeMap<PeerLink, Instant>,
    outages: BTreeMap<PeerLink, Outage>,
    /// The time for which a lasting outage is still reported after its link has returned.
    hold: Duration,
    /// The time at which a lasting outage has ended, until the next one begins.
    recovered_at: Option<Instant>,
    /// The time since which there has always been some outage.
    incomplete_since: Option<Instant>,
    has_recorded: bool,
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    last_seen: Instant,
    is_lasting: bool,
}

impl LinkMonitor {
    /// Returns true if the link should be tested, and records that it is.
    pub fn try_test(&mut self, link: PeerLink, now: Instant) -> bool {
        let is_recent = self.tested_at.get(&link).is_some_and(|at| now.duration_since(*at) < TEST_INTERVAL);
        if is_recent && !self.outages.contains_key(&link) {
            return false;
        }
        self.tested_at.insert(link, now);
        true
    }

    /// Records the `verdicts` on all links between the members that are running.
    pub fn record(&mut self, service: &Service, verdicts: &BTreeMap<PeerLink, Verdict>, now: Instant) -> MissingLinks {
        // The links of a replica that restarts are tested as soon as it is back.
        self.tested_at.retain(|link, _| verdicts.contains_key(link));
        self.end_outages(verdicts, now);

        // An operator that has restarted continues what its predecessor has reported.
        let reason = Reason::ReplicasNotConnected.as_str();
        let is_inherited = !self.has_recorded && service.status.conditions.iter().any(|found| found.reason == reason);
        self.has_recorded = true;

        let mut has_new_outage = false;
        for (link, _) in verdicts.iter().filter(|(_, verdict)| **verdict == Verdict::Missing) {
            let outage = self.outages.entry(*link).or_insert(Outage { since: now, last_seen: now, is_lasting: false });
            outage.last_seen = now;
            if !outage.is_lasting && (is_inherited || now.duration_since(outage.since) >= GRACE) {
                outage.is_lasting = true;
                has_new_outage = true;
            }
        }
        if has_new_outage && service.fault_model == FaultModel::Byzantine {
            self.adjust_hold(now);
        }

        // Outages that are not lasting count too, so that a faulty replica cannot restart this time by moving on to
        // another link. It must then leave all links alone, and none is lasting for a whole grace period.
        self.incomplete_since = if self.outages.is_empty() { None } else { self.incomplete_since.or(Some(now)) };

        let lasting = self.outages.iter().filter(|(_, outage)| outage.is_lasting);
        MissingLinks {
            lasting: lasting.map(|(link, _)| *link).collect(),
            all: self.outages.keys().copied().collect(),
            is_prolonged: self.incomplete_since.is_some_and(|since| now.duration_since(since) >= PROLONGED_AFTER),
        }
    }

    /// Returns the delay after which the service should be reconciled again.
    pub fn recheck(&self) -> Option<Duration> {
        self.outages.values().any(|outage| !outage.is_lasting).then_some(RECHECK)
    }

    fn end_outages(&mut self, verdicts: &BTreeMap<PeerLink, Verdict>, now: Instant) {
        self.outages.retain(|link, outage| {
            let unseen_for = now.duration_since(outage.last_seen);
            let continues = match verdicts.get(link) {
                Some(Verdict::Missing) => true,
                Some(Verdict::Works) => outage.is_lasting && unseen_for < self.hold,
                Some(Verdict::Unknown) => unseen_for < self.hold + GRACE,
                // A replica that restarts gets the whole grace period. One lost response must not end a report, though.
                None => outage.is_lasting && unseen_for < self.hold + GRACE,
            };
            if !continues && outage.is_lasting {
                self.recovered_at = Some(now);
            }
            continues
        });
    }

    /// Doubles the hold if a lasting outage soon follows the end of another.
    fn adjust_hold(&mut self, now: Instant) {
        let Some(recovered_at) = self.recovered_at.take() else { return };
        let is_relapse = now.duration_since(recovered_at) < RELAPSE_WITHIN;
        self.hold = if is_relapse { (self.hold * 2).clamp(HOLD_MIN, HOLD_MAX) } else { Duration::ZERO };
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::ReplicaId;

    use super::Verdict::{Missing, Unknown, Works};
    use super::*;
    use crate::conditions::tests::at;
    use crate::conditions::{DEGRADED, List};
    use crate::model::validate::tests::{byzantine, example};

    fn link(to: u8) -> PeerLink {
        PeerLink { from: ReplicaId::from_bytes([1; 16]), to: ReplicaId::from_bytes([to; 16]) }
    }

    /// Records a verdict on one link at each of these seconds, and returns those at which its outage is lasting.
    fn lasting_at(service: &Service, history: &[(u64, Option<Verdict>)]) -> Vec<u64> {
        let start = Instant::now();
        let mut monitor = LinkMonitor::default();
        let mut seconds = Vec::new();
        for (second, verdict) in history {
            let verdicts = verdict.iter().map(|verdict| (link(2), *verdict)).collect();
            if !monitor.record(service, &verdicts, start + Duration::from_secs(*second)).lasting.is_empty() {
                seconds.push(*second);
            }
        }
        seconds
    }

    #[test]
    fn reconnections_and_restarts_are_not_outages() {
        let missing = Some(Missing);
        let works = Some(Works);
        let reconnects = [(0, missing), (29, missing), (30, works), (31, missing), (60, missing)];
        let restarts = [(0, missing), (1, None), (90, missing), (119, missing)];
        for history in [&reconnects[..], &restarts] {
            assert_eq!(lasting_at(&example(), history), [0; 0]);
        }
    }

    #[test]
    fn outage_outlasts_a_lost_response_and_ends_with_the_link_or_its_replica() {
        let missing = Some(Missing);
        let history = [(0, missing), (20, Some(Unknown)), (30, missing), (40, None), (50, missing), (51, Some(Works))];
        assert_eq!(lasting_at(&example(), &history), [30, 40, 50]);
        assert_eq!(lasting_at(&example(), &[(0, missing), (30, missing), (60, None)]), [30]);
    }

    #[test]
    fn outages_that_follow_each_other_are_prolonged_together() {
        let start = Instant::now();
        let mut monitor = LinkMonitor::default();
        let mut is_prolonged = |second, to_second, to_third| {
            let verdicts = [(link(2), to_second), (link(3), to_third)].into();
            monitor.record(&example(), &verdicts, start + Duration::from_secs(second)).is_prolonged
        };
        assert!(!is_prolonged(0, Missing, Works));
        assert!(!is_prolonged(3599, Works, Missing));
        assert!(is_prolonged(3600, Works, Missing));
        assert!(!is_prolonged(3601, Works, Works));
        assert!(!is_prolonged(3602, Missing, Works));
    }

    #[test]
    fn restarted_operator_continues_a_reported_outage() {
        let mut service = example();
        let now = at(0);
        let mut list = List::new(&[], None, &now);
        list.push(DEGRADED, true, Reason::ReplicasNotConnected, "");
        service.status.conditions = list.finish();
        assert_eq!(lasting_at(&service, &[(0, Some(Missing)), (1, Some(Works)), (2, Some(Missing))]), [0]);
    }

    #[test]
    fn liar_cannot_keep_the_report_flapping() {
        // For a day, the liar denies one link after the other, and admits all as soon as the outage is reported.
        let start = Instant::now();
        let service = byzantine(4);
        let mut monitor = LinkMonitor::default();
        let mut outages = 0_u8;
        let mut is_reported = false;
        for second in (0..86_400).step_by(5) {
            let denied = (!is_reported).then_some(link(2 + outages % 3));
            let verdict = |link| if Some(link) == denied { Missing } else { Works };
            let verdicts = (2..=4).map(link).map(|link| (link, verdict(link))).collect();
            let missing = monitor.record(&service, &verdicts, start + Duration::from_secs(second));
            let was_reported = std::mem::replace(&mut is_reported, !missing.lasting.is_empty());
            if is_reported && !was_reported {
                outages = outages.checked_add(1).expect("the report does not flap");
            }
        }
        assert!(outages <= 7 + 24, "{outages} outages, although seven reach the hold of an hour");
    }

    #[test]
    fn working_link_is_tested_rarely_unless_a_replica_has_restarted() {
        let start = Instant::now();
        let service = example();
        let mut monitor = LinkMonitor::default();
        let mut reconcile = |second, verdict: Option<Verdict>| {
            let now = start + Duration::from_secs(second);
            let is_tested = verdict.is_some() && monitor.try_test(link(2), now);
            monitor.record(&service, &verdict.iter().map(|verdict| (link(2), *verdict)).collect(), now);
            (is_tested, monitor.recheck().is_some())
        };
        assert_eq!(reconcile(0, Some(Works)), (true, false));
        assert_eq!(reconcile(14, Some(Unknown)), (false, false));
        assert_eq!(reconcile(15, Some(Missing)), (true, true));
        assert_eq!(reconcile(16, Some(Works)), (true, false));
        reconcile(17, None);
        assert_eq!(reconcile(18, Some(Works)), (true, false));
    }
}
