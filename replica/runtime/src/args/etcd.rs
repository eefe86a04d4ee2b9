//! The values of the options for etcd's API.

use std::time::Duration;

use jiff::SignedDuration;
use lockstep_replica_ingress::settings::Retention;

/// The default limit of a transaction.
pub(super) const TXN_OPERATIONS: u16 = lockstep_etcd::limits::TXN_OPERATIONS_MAX as u16;
/// The shortest interval between the progress notifications of a watch.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The shortest time for which automatic compaction keeps history.
const RETENTION_MIN: Duration = Duration::from_secs(1);
/// The longest time. It keeps a deadline from overflowing.
const TIME_MAX: Duration = Duration::from_hours(u32::MAX as u64);

pub(super) fn progress_interval(text: &str) -> Result<Duration, String> {
    duration(text)
        .filter(|interval| *interval >= PROGRESS_INTERVAL_MIN)
        .ok_or_else(|| "expected a time of at least 100ms, with the unit ms, s, m or h, such as 5s".to_owned())
}

pub(super) fn token_ttl(text: &str) -> Result<Duration, String> {
    duration(text)
        .filter(|ttl| ttl.as_secs() >= 1)
        .ok_or_else(|| "expected a time of at least 1s, with the unit s, m or h, such as 5m".to_owned())
}

pub(super) fn retention(text: &str) -> Result<Retention, String> {
    let revisions = text.parse::<u32>().ok().filter(|count| *count > 0).map(Retention::Revisions);
    let time = duration(text).filter(|time| *time >= RETENTION_MIN).map(Retention::Time);
    revisions.or(time).ok_or_else(|| {
        "expected a positive number of revisions, such as 10000, or a time of at least 1s, such as 90s, 30m or 1h"
            .to_owned()
    })
}

fn duration(text: &str) -> Option<Duration> {
    let signed: SignedDuration = text.parse().ok()?;
    let time = Duration::try_from(signed).ok()?;
    if time <= TIME_MAX { Some(time) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_a_number_of_revisions_or_a_time() {
        assert_eq!(retention("10000"), Ok(Retention::Revisions(10_000)));
        for (text, seconds) in [("1000ms", 1), ("90s", 90), ("30m", 1_800), ("1h", 3_600), ("1h30m", 5_400)] {
            assert_eq!(retention(text), Ok(Retention::Time(Duration::from_secs(seconds))));
        }
        for text in ["", "0", "-1", "0s", "999ms", "h", "1d", "-1h", "1h ago", "99999999999h"] {
            assert!(retention(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn progress_interval_needs_a_unit_and_has_a_minimum() {
        assert_eq!(progress_interval("100ms"), Ok(PROGRESS_INTERVAL_MIN));
        assert!(progress_interval("99ms").is_err());
        assert!(progress_interval("600").is_err());
    }
}
