//! Uploads, activations and migrations.

use lockstep_machine::{ChunkSizes, Sandbox};
use lockstep_types::{
    BlockHeader, CodeLimits, Command, Digest, Epoch, Failure, FailureCode, LogTime, Outcome, ServiceId, View,
};

use crate::script::*;

fn stores(service: &Sandbox, code: &str) -> bool {
    service.executor().view().code(id(code)).is_some_and(|stored| stored.chunks.concat() == code.as_bytes())
}

fn snapshot_contains(service: &Sandbox, text: &str) -> bool {
    let mut chunks = service.executor().freeze().chunks(ChunkSizes::default());
    chunks.any(|chunk| chunk.windows(text.len()).any(|window| window == text.as_bytes()))
}

#[test]
fn requests_fail_until_code_is_active() {
    let mut service = service_without_code();
    service.block(&upload("put a 1"));
    assert_eq!(service.call("count"), Err(FailureCode::NoCode.into()));
    assert_eq!(service.query("a"), Err(FailureCode::NoCode.into()));
    service.command(activate("put a 1", 0)).unwrap();
    service.restart().unwrap();
    assert_eq!(service.query("a").unwrap(), "1", "the first activation migrates too");
    assert_eq!(service.call("version").unwrap(), "v1 put a 1");
}

#[test]
fn activation_takes_effect_between_two_requests() {
    let mut service = service_without_code();
    deploy(&mut service, "nothing").unwrap();
    service.block(&upload("count"));
    let outcomes = service.block(&[plain("version"), activate("count", 1), plain("version"), plain("count")]).outcomes;
    assert_eq!(outcomes, [replied("v1 nothing"), replied(""), replied("v2 count"), replied("2")]);
}

#[test]
fn failed_migration_keeps_the_old_code_and_state() {
    let mut service = service_without_code();
    deploy(&mut service, "put a old").unwrap();
    let broken = "put a new;emit migrated;require ready";
    service.block(&upload(broken));
    let outcomes = service.block(&[activate(broken, 1), plain("version")]).outcomes;
    assert_eq!(outcomes, [Outcome::Failed { failure: Failure::rejected("ready") }, replied("v1 put a old")]);
    assert_eq!((contents(&service), events(&service, 0).unwrap()), ("a=old".into(), String::new()));
    service.restart().unwrap();
    let failed = service.executor().machine_status().deployment.failed.unwrap();
    assert_eq!((failed.id, failed.failure), (id(broken), Failure::rejected("ready")));

    service.call("put ready yes").unwrap();
    service.command(activate(broken, 1)).unwrap();
    assert_eq!(service.executor().machine_status().deployment.failed, None);
}

#[test]
fn repeated_activation_migrates_once_and_a_stale_one_is_refused() {
    let mut service = service_without_code();
    service.block(&upload("count"));
    assert_eq!(service.block(&[activate("count", 0), activate("count", 0)]).outcomes, [replied(""), replied("")]);
    deploy(&mut service, "nothing").unwrap();
    assert_eq!(service.command(activate("count", 0)), Err(FailureCode::Conflict.into()));
    assert_eq!(service.call("version").unwrap(), "v2 nothing");
    assert_eq!(service.query("count").unwrap()[..], [1]);
}

#[test]
fn new_limits_need_no_migration() {
    let mut service = service_without_code();
    deploy(&mut service, "count").unwrap();
    let limits = CodeLimits { steps: 5000, ..CodeLimits::default() };
    service.command(Command::ActivateCode { id: id("count"), limits, expected_version: 1 }).unwrap();
    let deployment = service.executor().machine_status().deployment;
    assert_eq!((deployment.version, deployment.limits, deployment.previous), (2, limits, None));
    assert_eq!(service.query("count").unwrap()[..], [1]);
}

#[test]
fn service_keeps_the_active_the_previous_and_the_staged_code() {
    let mut service = service_without_code();
    for code in ["nothing first", "nothing second", "nothing third"] {
        deploy(&mut service, code).unwrap();
    }
    service.command(activate("nothing second", 3)).unwrap();
    for code in ["nothing replaced", "nothing staged"] {
        service.command(Command::upload(id(code), &code.into(), 100).next().unwrap()).unwrap();
    }
    for (code, kept) in [("first", false), ("second", true), ("third", true), ("replaced", false), ("staged", true)] {
        assert_eq!(
            (stores(&service, &format!("nothing {code}")), snapshot_contains(&service, code)),
            (kept, kept),
            "{code}"
        );
    }
}

#[test]
fn interrupted_upload_can_be_repeated_but_not_activated() {
    let mut service = service_without_code();
    let chunks = upload("put a 1;put b 2");
    service.block(&chunks[..2]);
    assert_eq!(service.command(activate("put a 1;put b 2", 0)), Err(FailureCode::NoCode.into()));
    assert_eq!(service.command(chunks[3].clone()), Err(FailureCode::Conflict.into()), "a chunk is missing");
    service.restart().unwrap();
    assert!(service.block(&chunks).outcomes.iter().all(|outcome| *outcome == replied("")));
    assert!(stores(&service, "put a 1;put b 2"));
}

#[test]
fn concurrent_uploads_never_mix() {
    let mut service = service_without_code();
    let (one, other) = (upload("put a 1"), upload("put b 2"));
    let outcomes =
        service.block(&[one[0].clone(), other[0].clone(), one[1].clone(), other[1].clone(), other[2].clone()]);
    assert_eq!(outcomes.outcomes[2], failed(FailureCode::Conflict));
    assert!(stores(&service, "put b 2") && !stores(&service, "put a 1"));
}

#[test]
fn upload_that_differs_from_its_digest_is_dropped() {
    let mut service = service_without_code();
    let mut chunks = upload("put a 1");
    let Command::UploadCode { bytes, .. } = &mut chunks[1] else { unreachable!() };
    *bytes = "bad".into();
    assert_eq!(service.block(&chunks).outcomes[2], failed(FailureCode::Conflict));
    assert_eq!(service.executor().machine_status().deployment.staged, None);
}

#[test]
fn activation_needs_code_from_an_earlier_block() {
    let mut service = service_without_code();
    let outcomes = service.block(&[upload("nothing"), vec![activate("nothing", 0)]].concat()).outcomes;
    assert_eq!(outcomes.last(), Some(&failed(FailureCode::NoCode)));
    let outcomes = service.block(&[upload("count"), vec![activate("nothing", 0)]].concat()).outcomes;
    assert_eq!(outcomes.last(), Some(&failed(FailureCode::NoCode)), "the upload replaced the staged code");
}

#[test]
fn built_in_machine_accepts_no_code() {
    assert_eq!(deploy(&mut service(), "nothing"), Err(FailureCode::Unsupported.into()));
}

#[test]
fn unavailable_code_leaves_the_state_untouched() {
    let mut service = service_without_code();
    deploy(&mut service, "nothing").unwrap();
    service.block(&upload("unavailable"));
    let mut executor = service.executor().clone();
    let header = BlockHeader {
        service: ServiceId::from_bytes([7; 16]),
        epoch: Epoch::FIRST,
        view: View::ZERO,
        height: executor.applied().next(),
        parent: Digest::ZERO,
        body: Digest::ZERO,
        log_time: LogTime::default(),
        change: None,
    };
    let commands = [Command::OpenSession { nonce: [1; 16] }, plain("count"), activate("unavailable", 1)];
    assert!(executor.try_apply(&header, Digest::ZERO, &commands.each_ref().map(Command::encode)).is_err());
    let sizes = ChunkSizes::default();
    assert!(executor.freeze().chunks(sizes).eq(service.executor().freeze().chunks(sizes)));
}
