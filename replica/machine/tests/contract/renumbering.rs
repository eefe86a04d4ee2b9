//! A restored service assigns no event number that a client may know from the original.

use lockstep_machine::{Export, Sandbox};
use lockstep_types::{Command, FeatureLevel, ImportRefusal, ImportReply};

use crate::import::{source, step, target};

/// Restores `state` at a time after the start of a sandbox.
pub fn restore(state: &Sandbox, after_ms: u64) -> Sandbox {
    restore_into(target(), state, after_ms)
}

/// Does the same with a service that has been prepared.
pub fn restore_into(mut service: Sandbox, state: &Sandbox, after_ms: u64) -> Sandbox {
    service.skip(after_ms);
    service.block(&[Command::SetFeatureLevel { level: FeatureLevel::CLOCKS.max(state.executor().feature_level()) }]);
    let replies: Vec<_> = Export::renumbered(state.executor()).steps().map(|it| step(&mut service, it)).collect();
    assert_eq!(replies.last(), Some(&ImportReply::Finished));
    service
}

fn emit(service: &mut Sandbox) -> u64 {
    service.call("emit topic payload").unwrap();
    service.executor().machine_status().last_event
}

fn events_after(service: &Sandbox, after: u64) -> Option<Vec<u64>> {
    service.executor().view().events_after(after).map(|events| events.map(|event| event.sequence).collect())
}

#[test]
fn watch_gets_the_saved_events_and_then_an_error() {
    let mut restored = restore(&source(), 0);
    assert_eq!((events_after(&restored, 0), events_after(&restored, 1)), (Some(vec![1]), None));
    let new = [emit(&mut restored), emit(&mut restored), emit(&mut restored)];
    for _ in 0..2 {
        assert_eq!(events_after(&restored, 0), Some(vec![1]));
        assert_eq!([1, 2, 3, new[0] - 2].map(|after| events_after(&restored, after)), [const { None }; 4]);
        assert_eq!(events_after(&restored, restored.executor().machine_status().compacted_event), Some(new.into()));
        restored.restart().unwrap();
    }
}

#[test]
fn later_restores_never_reuse_the_numbers_of_earlier_ones() {
    let mut first = restore(&source(), 1_000);
    let (backup, lost) = (first.clone(), emit(&mut first));
    // The same backup again, a backup of the restored service, and that with a clock that has gone back.
    for mut later in [restore(&source(), 2_000), restore(&backup, 2_000), restore(&backup, 0)] {
        assert!(emit(&mut later) > lost);
        assert_eq!(events_after(&later, lost), None);
    }
}

#[test]
fn level_4_refuses_to_skip_numbers_as_its_release_does() {
    let begin = Export::renumbered(source().executor()).begin();
    assert_eq!(step(&mut target(), begin), ImportReply::Refused(ImportRefusal::Malformed));
}
