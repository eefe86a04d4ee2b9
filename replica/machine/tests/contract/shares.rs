//! From feature level 6 on, a client that fills the idempotency keys or the sessions harms only itself.

use lockstep_machine::{Retention, Sandbox};
use lockstep_types::source::Source;
use lockstep_types::{Capacity, Command, FailureCode, FeatureLevel, Genesis, Invalid, Outcome, SessionId};

use crate::quota::AMPLE;
use crate::script::{failed, keyed, service, with_retention};

pub fn from(service: &mut Sandbox, (client, connection): (u32, u32), command: Command) -> Outcome {
    service.encoded_block(&[Source { client, connection }.wrap(&command.encode())]).outcomes.remove(0)
}

/// Sends calls with new keys, each of 1,000 bytes, until one is refused. Returns the number of the others.
fn fill(service: &mut Sandbox, source: impl Fn(u32) -> (u32, u32)) -> usize {
    let is_taken = |number: &u32| {
        let key = format!("{:08}", service.executor().applied().get());
        from(service, source(*number), keyed(&key, "reply 691")) != failed(FailureCode::Busy)
    };
    let taken = (0..).take_while(is_taken).count();
    service.restart().unwrap();
    taken
}

#[test]
fn full_table_of_keys_refuses_the_client_that_has_filled_it() {
    let mut service = with_retention(Retention { key_bytes: 160_000, ..Retention::default() });
    service.raise_level(FeatureLevel::DEADLINES);
    for _ in 0..2 {
        assert_eq!(fill(&mut service, |_| (1, 1)), 160);
        // Another program at that address gets a part of the reserve, even with a connection for each call.
        assert_eq!(fill(&mut service, |_| (1, 2)), 5);
        assert_eq!(fill(&mut service, |number| (1, 3 + number)), 5);
        assert_eq!([2, 3, 4].map(|client| fill(&mut service, |number| (client, number))), [5, 3, 1]);
        service.advance(Retention::default().key_age_max / 1000);
        assert_eq!(service.executor().stats().key_bytes, 0);
    }
}

pub fn open(service: &mut Sandbox, source: (u32, u32)) -> SessionId {
    let nonce = u128::from(service.executor().applied().get()).to_le_bytes();
    let Outcome::SessionOpened { session } = from(service, source, Command::OpenSession { nonce }) else { panic!() };
    session
}

fn execute(service: &mut Sandbox, session: SessionId, sequence: u64, script: &str) -> bool {
    let command = Command::Execute { session, sequence, acknowledged: 0, body: script.to_owned().into() };
    service.block(&[command]).outcomes[0] != Outcome::Evicted
}

#[test]
fn client_with_large_replies_loses_its_own_session() {
    let mut service = service();
    service.raise_level(FeatureLevel::DEADLINES);
    service.block(&[Command::SetCapacity { capacity: Capacity { table_bytes: 10_000, ..AMPLE } }]);
    let [idle, neighbour, greedy] = [(1, 1), (2, 1), (2, 2)].map(|source| open(&mut service, source));
    assert!([idle, neighbour].iter().all(|session| execute(&mut service, *session, 1, "reply 10")));
    service.restart().unwrap();
    assert_eq!((1..9).take_while(|sequence| execute(&mut service, greedy, *sequence, "reply 3000")).count(), 4);
    assert!([idle, neighbour].iter().all(|session| execute(&mut service, *session, 2, "reply 10")));
}

#[test]
fn client_with_many_sessions_loses_its_own() {
    let mut service = service();
    service.raise_level(FeatureLevel::DEADLINES);
    let idle = open(&mut service, (1, 1));
    execute(&mut service, idle, 1, "nothing");
    for connection in 0..Genesis::SESSIONS_MAX + 10 {
        let session = open(&mut service, (2, connection));
        assert!(execute(&mut service, session, 1, "nothing"));
    }
    assert!(execute(&mut service, idle, 2, "nothing"));
}

/// Returns a full table in which client 1 has abandoned all the room for unused sessions, and client 2 uses the rest.
fn table_with_abandoned_newcomers(level: FeatureLevel) -> Sandbox {
    let mut service = service();
    service.raise_level(level);
    let abandoned = Genesis::SESSIONS_MAX / 8;
    for connection in 0..Genesis::SESSIONS_MAX {
        if connection < abandoned {
            open(&mut service, (1, connection));
        } else {
            let session = open(&mut service, (2, connection));
            assert!(execute(&mut service, session, 1, "nothing"));
        }
    }
    service
}

#[test]
fn abandoned_sessions_do_not_keep_a_large_client_from_opening_one() {
    let mut service = table_with_abandoned_newcomers(FeatureLevel::DEADLINES);
    assert_eq!(service.executor().wanted_level(), FeatureLevel::BASE);
    let session = open(&mut service, (2, 0));
    assert!(!execute(&mut service, session, 1, "nothing"), "the rule of level 6 must not change");
    assert_eq!(service.executor().wanted_level(), FeatureLevel::NEWCOMERS);

    service.raise_level(FeatureLevel::NEWCOMERS);
    service.restart().unwrap();
    let sessions = [0, 1, 2].map(|connection| open(&mut service, (2, connection)));
    assert!(sessions.iter().all(|session| execute(&mut service, *session, 1, "nothing")));
}

#[test]
fn flood_of_opens_spares_the_new_session_of_another_client() {
    let mut service = table_with_abandoned_newcomers(FeatureLevel::NEWCOMERS);
    let session = open(&mut service, (3, 0));
    for connection in 0..Genesis::SESSIONS_MAX / 4 {
        open(&mut service, (1, connection));
    }
    assert!(execute(&mut service, session, 1, "nothing"));
}

#[test]
fn closed_session_leaves_no_source_behind() {
    let mut service = service();
    service.raise_level(FeatureLevel::DEADLINES);
    let before = service.executor().stats().snapshot_bytes;
    let session = open(&mut service, (1, 1));
    service.block(&[Command::CloseSession { session }]);
    assert_eq!(service.executor().stats().snapshot_bytes, before);
}

#[test]
fn lower_level_has_no_sources_and_asks_for_them_when_a_session_is_lost() {
    let mut service = service();
    service.raise_level(FeatureLevel::CLOCKS);
    assert_eq!(from(&mut service, (1, 1), keyed("a", "count")), Outcome::Invalid { reason: Invalid::Malformed });
    service.block(&[Command::SetCapacity { capacity: Capacity { table_bytes: 10_000, ..AMPLE } }]);
    let opened = service.block(&[1, 2].map(|nonce| Command::OpenSession { nonce: [nonce; 16] })).outcomes;
    let [Outcome::SessionOpened { session: lost }, Outcome::SessionOpened { session: kept }] = opened[..] else {
        panic!()
    };
    assert!([lost, kept].iter().all(|session| execute(&mut service, *session, 1, "reply 6000")));
    assert_eq!(service.executor().wanted_level(), FeatureLevel::BASE);
    assert!(!execute(&mut service, lost, 2, "nothing"));
    assert_eq!(service.executor().wanted_level(), FeatureLevel::DEADLINES);
}
