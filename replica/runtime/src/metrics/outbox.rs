//! The metrics of the outbox and of backfills, which are sampled at scrape time.

use std::time::{Duration, UNIX_EPOCH};

use lockstep_telemetry::{metrics, signed};
use lockstep_types::outbox::{Backlog, OutboxStatus};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

metrics! {
    pub(crate) struct OutboxMetrics {
        /// Messages whose answers the state machine has not handled yet
        messages: Family<DestinationLabel, Gauge> = "outbox_messages",
        /// Size of those messages, as the quota counts it
        bytes: Family<DestinationLabel, Gauge> = "outbox_bytes",
        /// Answers on which the state machine's handler has failed
        unhandled: Family<DestinationLabel, Gauge> = "outbox_unhandled_answers",
        /// Time since the oldest message was sent
        oldest: Family<DestinationLabel, Gauge> = "outbox_oldest_message_age_seconds",
        /// 1 if delivery is paused, as it is after a restore
        paused: Gauge = "outbox_paused",
        /// Backfills that have not ended
        backfills: Gauge = "backfills",
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DestinationLabel {
    destination: String,
}

impl OutboxMetrics {
    pub fn observe(&self, status: &OutboxStatus) {
        let set = |family: &Family<DestinationLabel, Gauge>, value: fn(&Backlog) -> u64| {
            family.clear();
            let set_one = |destination: &String, value: u64| {
                family.get_or_create(&DestinationLabel { destination: destination.clone() }).set(signed(value));
            };
            // A declared destination has a series even if it has no backlog.
            for destination in &status.declaration.destinations {
                set_one(&destination.name, 0);
            }
            for backlog in &status.backlogs {
                set_one(&backlog.destination, value(backlog));
            }
        };
        set(&self.messages, |backlog| backlog.messages);
        set(&self.bytes, |backlog| backlog.bytes);
        set(&self.unhandled, |backlog| backlog.unhandled);
        set(&self.oldest, |backlog| {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            now.saturating_sub(Duration::from_millis(backlog.oldest.as_millis())).as_secs()
        });
        self.paused.set(status.is_paused.into());
        self.backfills.set(signed(status.backfills.len() as u64));
    }
}
