//! Interprets `spec.backup.keep` and `keepFor`. The functions are pure.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::backup::BackupStatus;
use lockstep_api::resource::BackupSettings;

use super::schedule::Schedule;

/// The number of scheduled backups that are kept if the spec sets no retention.
const KEEP_DEFAULT: usize = 7;
/// The greatest number with the unit `m` that may mean months under any schedule.
const MONTHS_MAX: u64 = 24;

/// Returns how many scheduled backups the store must keep. `backups` are the stored ones, newest first.
pub fn keep(settings: &BackupSettings, backups: &[&BackupStatus], now: &Time) -> usize {
    let default = if settings.keep_for.is_some() { 1 } else { KEEP_DEFAULT };
    let mut keep = settings.keep.and_then(|keep| usize::try_from(keep).ok()).unwrap_or(default);
    // The window needs a verified backup before its start. The command of release 0.1.1 would keep none.
    if settings.archive
        && let Some(window) = window(settings)
    {
        let is_inside =
            |status: &BackupStatus| status.completion_time.as_ref().is_none_or(|time| time.0 > now.0 - window);
        let verified_inside = backups.iter().filter(|status| status.verified && is_inside(status)).count();
        keep = keep.max(verified_inside + 1);
    }

    // The store does not know which backups are verified, so unverified ones would push out good ones. Each that is
    // newer than the last verified one to keep therefore gets a place of its own.
    let mut verified = 0;
    let mut unverified = 0;
    for status in backups {
        if verified >= keep {
            break;
        }
        if status.verified {
            verified += 1;
        } else {
            unverified += 1;
        }
    }
    keep + unverified
}

/// Parses `keepFor`.
fn window(settings: &BackupSettings) -> Option<Duration> {
    let text = settings.keep_for.as_deref()?;
    for (unit, minutes) in [("min", 1), ("m", 1), ("h", 60), ("d", 1440)] {
        if let Some(digits) = text.strip_suffix(unit)
            && let Ok(number) = digits.parse::<u16>()
        {
            return Some(Duration::from_mins(u64::from(number) * minutes));
        }
    }
    None
}

/// Says why nothing may be pruned, if `keepFor` may have been meant as months, as other backup tools read it.
///
/// The CRD cannot refuse such a value, because existing resources have it and would no longer be managed.
pub fn ambiguity(settings: &BackupSettings, now: &Time) -> Option<String> {
    let number: u64 = settings.keep_for.as_deref()?.strip_suffix('m')?.parse().ok()?;
    if number > MONTHS_MAX {
        // A larger number is suspect only if, as minutes, it is less than the time between two backups.
        let schedule = Schedule::parse(settings.schedule.as_ref()?, now).ok()?;
        if window(settings)? >= schedule.interval()? {
            return None;
        }
    }
    Some(format!(
        "nothing is pruned, because spec.backup.keepFor is {number}m; write {number}min for minutes, or a number of \
         days such as 90d"
    ))
}
