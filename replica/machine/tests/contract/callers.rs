//! An application sees who calls it, and its stored replies go to nobody else.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{Executor, Sandbox};
use lockstep_proof::{Frame, Request, Signer};
use lockstep_types::block::decode_body;
use lockstep_types::control::{Control, Inquiry};
use lockstep_types::{Caller, CallerRole, Command, FailureCode, Invalid, Outcome, SessionId};

use crate::format_v4::{ADMIN, genesis, key};
use crate::outbox::{application, declare};
use crate::replays::block;
use crate::script::{Scripted, activate, deploy, failed, keyed, plain, replied, service_without_code, upload};

fn named(name: &str, command: &Command) -> Bytes {
    Caller::new(name, CallerRole::Write).wrap(command.encode())
}

fn run(service: &mut Sandbox, name: &str, command: &Command) -> Outcome {
    service.encoded_block(&[named(name, command)]).outcomes.remove(0)
}

pub fn open(service: &mut Sandbox, name: &str) -> SessionId {
    let Outcome::SessionOpened { session } = run(service, name, &Command::OpenSession { nonce: [1; 16] }) else {
        panic!()
    };
    session
}

#[test]
fn each_request_of_a_block_has_its_own_caller() {
    let (mut service, who) = (application(), plain("caller"));
    let block = [
        named("alice", &who),
        named("bob", &Command::OpenSession { nonce: [0; 16] }),
        who.encode(),
        named("bob", &who),
    ];
    let mut outcomes = service.encoded_block(&block).outcomes;
    outcomes.remove(1);
    assert_eq!(outcomes, ["alice write", " anonymous", "bob write"].map(replied));
}

#[test]
fn key_of_another_caller_neither_replies_nor_executes() {
    let (mut service, count) = (application(), keyed("key", "count"));
    assert_eq!(run(&mut service, "alice", &count), replied("1"));
    for code in ["application", "nothing"] {
        deploy(&mut service, code).unwrap();
        assert_eq!(run(&mut service, "bob", &count), failed(FailureCode::KeyReused));
        assert_eq!(service.command(count.clone()).unwrap_err().code, FailureCode::KeyReused);
        assert_eq!(run(&mut service, "alice", &count), replied("1"));
    }
}

#[test]
fn callers_share_the_keys_of_code_that_cannot_see_them() {
    let (mut service, count) = (application(), keyed("key", "count"));
    for (code, name) in [("nothing", "alice"), ("nothing", "bob"), ("application", "alice")] {
        deploy(&mut service, code).unwrap();
        assert_eq!(run(&mut service, name, &count), replied("1"));
    }
}

#[test]
fn session_belongs_to_the_caller_that_opened_it() {
    let mut service = application();
    let (size, session) = (service.executor().stats().snapshot_bytes, open(&mut service, "alice"));
    let execute = Command::Execute { session, sequence: 1, acknowledged: 0, body: "caller".into() };
    for _ in 0..2 {
        assert_eq!(open(&mut service, "bob"), session);
        run(&mut service, "bob", &Command::CloseSession { session });
        assert_eq!(run(&mut service, "bob", &Command::Resolve { session, sequence: 1 }), Outcome::Evicted);
        let outcomes =
            service.encoded_block(&[named("alice", &execute), named("bob", &execute), execute.encode()]).outcomes;
        assert_eq!(outcomes, [replied("alice write"), Outcome::Evicted, Outcome::Evicted]);
        service.restart().unwrap();
    }
    run(&mut service, "alice", &Command::CloseSession { session });
    assert_eq!(service.executor().stats().snapshot_bytes, size);
}

#[test]
fn lower_levels_refuse_what_their_releases_cannot_execute() {
    let mut service = service_without_code();
    service.block(&upload("application"));
    let block = [named("alice", &plain("caller")), declare("").encode(), activate("application", 0).encode()];
    let malformed = Outcome::Invalid { reason: Invalid::Malformed };
    assert_eq!(service.encoded_block(&block).outcomes, [malformed.clone(), malformed, failed(FailureCode::Busy)]);
}

#[test]
fn signer_is_the_caller_in_the_byzantine_model() {
    let mut executor =
        Executor::with_machine(&genesis(), Arc::new(Scripted { runs_code: true, ..Scripted::default() }));
    let mut sign = |signer: u8, sequence: u64, requests: &[Bytes]| {
        let frame = Frame::sign(genesis().service, &key(signer), [0; 16], sequence, requests).unwrap();
        let block = block(executor.applied().next(), &[frame], Some(1));
        let outcomes =
            executor.apply(block.header(), block.hash(), &decode_body(block.body().clone()).unwrap()).outcomes;
        match outcomes.into_iter().next().unwrap() {
            Outcome::Replied { reply } => Ok(reply),
            Outcome::Failed { failure } => Err(failure.code),
            outcome => panic!("{outcome}"),
        }
    };
    let (worker, client) = (key(11).public_key(), key(12).public_key());
    sign(ADMIN, 1, &upload("application").iter().map(Command::encode).collect::<Vec<_>>()).unwrap();
    sign(ADMIN, 2, &[activate("application", 0).encode(), declare(&worker.to_string()).encode()]).unwrap();
    sign(ADMIN, 3, &[worker, client].map(|key| Request::AddClientKey(key).encode())).unwrap();
    assert_eq!(sign(12, 0, &[Request::Query("caller".into()).encode()]).unwrap(), format!("{client} write"));

    let pause = [Control::Pause(true).encode()];
    assert_eq!(
        (sign(11, 9, &pause), sign(ADMIN, 3, &pause)),
        (Err(FailureCode::NotAuthorized), Err(FailureCode::Superseded))
    );
    let of_workers = [[Control::Answer(Vec::new()).encode()], [Inquiry::Fetch(Vec::new()).encode()]];
    for request in &of_workers {
        assert_eq!((sign(11, 0, request).is_ok(), sign(12, 0, request)), (true, Err(FailureCode::NotAuthorized)));
    }
    sign(ADMIN, 4, &[Request::RevokeClientKey(worker).encode()]).unwrap();
    assert_eq!(of_workers.map(|request| sign(11, 0, &request)), [const { Err(FailureCode::NotAuthorized) }; 2]);
}
