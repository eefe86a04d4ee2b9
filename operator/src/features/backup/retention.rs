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
    if let Some(window) = window(settings).filter(|_| settings.archive) {
        let is_inside = |it: &BackupStatus| it.completion_time.as_ref().is_none_or(|time| time.0 > now.0 - window);
        keep = keep.max(backups.iter().filter(|it| it.verified && is_inside(it)).count() + 1);
    }
    // The store does not know which backups are verified, so unverified ones would push out good ones.
    let mut verified = 0;
    let among_kept = backups.iter().take_while(|status| {
        verified += usize::from(status.verified);
        verified < keep
    });
    keep + among_kept.filter(|status| !status.verified).count()
}

fn window(settings: &BackupSettings) -> Option<Duration> {
    let text = settings.keep_for.as_deref()?;
    let in_unit =
        |(unit, minutes): (&str, u64)| Some(u64::from(text.strip_suffix(unit)?.parse::<u16>().ok()?) * minutes);
    [("min", 1), ("m", 1), ("h", 60), ("d", 1440)].into_iter().find_map(in_unit).map(Duration::from_mins)
}

/// Says why nothing may be pruned, if `keepFor` may have been meant as months, as other backup tools read it.
///
/// The CRD cannot refuse such a value, because existing resources have it and would no longer be managed.
pub fn ambiguity(settings: &BackupSettings, now: &Time) -> Option<String> {
    let number: u64 = settings.keep_for.as_deref()?.strip_suffix('m')?.parse().ok()?;
    let is_below_interval =
        || Some(window(settings)? < Schedule::parse(settings.schedule.as_ref()?, now).ok()?.interval()?);
    (number <= MONTHS_MAX || is_below_interval() == Some(true)).then(|| {
        format!(
            "nothing is pruned, because spec.backup.keepFor is {number}m; write {number}min for minutes, or a number \
             of days such as 90d"
        )
    })
}
