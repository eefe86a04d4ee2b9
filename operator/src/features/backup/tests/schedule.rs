//! Tests that a schedule has the meaning that it has in a CronJob.

use super::*;
use crate::features::backup::schedule::Schedule;

#[test]
fn schedules_of_cron_jobs_run_at_their_times() {
    // It is a Friday.
    let now = at("08:30");
    for (text, expected) in [
        ("0 0/6 * * *", ["01-15 06:00", "01-15 12:00", "01-15 18:00"]),
        ("5/20 * * * *", ["01-15 08:25", "01-15 08:45", "01-15 09:05"]),
        ("0 0 1 feb/5 *", ["12-01 00:00", "02-01 00:00", "07-01 00:00"]),
        ("0 0 * * 1/2", ["01-15 00:00", "01-18 00:00", "01-20 00:00"]),
        ("0 0 * * sat,Mon/3", ["01-14 00:00", "01-16 00:00", "01-18 00:00"]),
        ("0 0 * * 5-7", ["01-15 00:00", "01-16 00:00", "01-17 00:00"]),
        ("?/45 ? ? ? ?", ["01-15 08:00", "01-15 08:45", "01-15 09:00"]),
        ("0 ,3,,9, * * *", ["01-15 03:00", "01-15 09:00", "01-16 03:00"]),
        ("*/90 * * * *", ["01-15 08:00", "01-15 09:00", "01-15 10:00"]),
        ("0 0 16 * MON", ["01-11 00:00", "01-16 00:00", "01-18 00:00"]),
        (" 0\t3 * * *\r\n", ["01-15 03:00", "01-16 03:00", "01-17 03:00"]),
        ("@midnight", ["01-15 00:00", "01-16 00:00", "01-17 00:00"]),
        ("@yearly", ["01-01 00:00"; 3]),
        ("@annually", ["01-01 00:00"; 3]),
        ("@every 1h30m", ["01-15 07:30", "01-15 09:00", "01-15 10:30"]),
        ("@every 0.5h\n", ["01-15 08:30", "01-15 09:00", "01-15 09:30"]),
    ] {
        let schedule = Schedule::parse(text, &now).unwrap_or_else(|error| panic!("{text}: {error}"));
        let next = schedule.next(&now).unwrap();
        let times = [schedule.latest(&now).unwrap(), next.clone(), schedule.next(&next).unwrap()];
        assert_eq!(times.map(|time| time.0.strftime("%m-%d %H:%M").to_string()), expected, "{text}");
        lockstep_api::resource::parse(&yaml(&format!("backup: {{S3, schedule: {text:?}}}"))).expect(text);
    }
}

#[test]
fn unusable_interval_names_the_range() {
    for text in ["@every 0s", "@every 59s", "@every 5", "@every 9000h", "@every 99999999999999999999h"] {
        let error = Schedule::parse(text, &at("08:30")).err().expect(text);
        assert!(error.contains("from 1m to 8784h"), "{text}: {error}");
    }
}
