//! A backfill passes each key to the machine once, a few in each block.

use lockstep_machine::{BACKFILLS_MAX, Sandbox};
use lockstep_types::Command;
use lockstep_types::control::Control;

use crate::outbox::{application, restart};
use crate::script::{deploy, events, plain, replied};

fn progress(service: &Sandbox) -> Vec<(u64, bool)> {
    service.executor().view().outbox_status().backfills.iter().map(|it| (it.keys, it.is_failing)).collect()
}

#[test]
fn requests_run_between_the_batches() {
    let mut service = application();
    (0..7).for_each(|key| drop(service.call(format!("put a/{key} work 600000")).unwrap()));
    service.call("put a fail;put b/0 fail").unwrap();
    deploy(&mut service, "application;backfill v2 a/").unwrap();
    for (count, expected) in [("1", &[(3, false)][..]), ("2", &[(6, false)]), ("3", &[])] {
        assert_eq!(service.block(&[Command::Tick { elapsed: 1 }, plain("count")]).outcomes[1], replied(count));
        restart(&mut service);
        assert_eq!(progress(&service), expected);
    }
    assert_eq!((events(&service, 0).unwrap(), service.executor().next_timer()), ("1:done".into(), None));
}

#[test]
fn failing_key_is_retried_and_not_skipped() {
    let mut service = application();
    service.call("put a/1 emit one;put a/2 fail;put a/3 emit three;backfill v2 a/").unwrap();
    assert_eq!(service.advance(6_000)[0].failed_timers[0].name, "backfill v2");
    assert_eq!(progress(&service), [(1, true)]);

    let mut cancelled = service.clone();
    cancelled.control(&Control::CancelBackfill("v2".into())).unwrap();
    assert_eq!((progress(&cancelled), cancelled.executor().next_timer()), (vec![], None));

    service.call("put a/2 emit two").unwrap();
    service.advance(20_000);
    assert_eq!(events(&service, 0).unwrap(), "1:one 2:two 3:three 4:done");
}

#[test]
fn handler_can_start_its_backfill_again() {
    let mut service = application();
    service.call("put a backfill v2 b;put b emit b;backfill v2 a").unwrap();
    service.advance(10);
    assert_eq!(events(&service, 0).unwrap(), "1:b 2:done");
}

#[test]
fn backfills_are_bounded() {
    let mut service = application();
    (0..BACKFILLS_MAX).chain([0]).for_each(|name| drop(service.call(format!("backfill {name}")).unwrap()));
    assert_eq!(service.call("backfill more").unwrap_err().detail, "cannot start the backfill: only 16 may run at once");
}
