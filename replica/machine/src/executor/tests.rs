//! Tests of applying blocks: batching, the digest, memory ownership and snapshot points.

use lockstep_types::block::HEADER_BYTES_MAX;
use lockstep_types::kv::KvRequest;
use lockstep_types::limits::BLOCK_BYTES_MAX;

use lockstep_types::Invalid;

use super::*;
use crate::testing::{FnMachine, Log, execute, feed, genesis, journal_reply, open, plain};

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

#[test]
fn unknown_machine_is_an_error() {
    let genesis = Genesis { machine: "Abacus".into(), ..genesis(1, 1) };
    let error = Executor::new(&genesis).expect_err("there is no such machine");
    assert_eq!(error.to_string(), "unknown built-in state machine \"Abacus\"; it may need a later release");
}

#[test]
fn every_listed_machine_without_a_crate_of_its_own_is_found_by_name() {
    for name in Genesis::MACHINES {
        assert_eq!(by_name(name).is_ok(), ![Genesis::WASM, Genesis::ETCD].contains(&name), "{name}");
    }
}

#[test]
fn request_above_the_limit_of_the_machine_is_malformed() {
    let body = vec![0; REQUEST_BYTES_MAX + 1].into();
    let command = Command::Execute { session: SessionId::default(), sequence: 1, acknowledged: 0, body };
    assert_eq!(Log::new().bytes(&[command.encode()]).outcomes, [Outcome::Invalid { reason: Invalid::Malformed }]);
}

#[test]
fn malformed_command_changes_nothing() {
    let mut log = Log::new();
    let applied = log.bytes(&[Bytes::new(), bytes("\u{9}"), bytes("\u{3}ab"), open(1).encode().slice(..16)]);
    assert_eq!(applied.outcomes, vec![Outcome::Invalid { reason: Invalid::Malformed }; 4]);
    assert_eq!(log.executor.stats(), Stats::default());
}

#[test]
fn retry_without_session_executes_again() {
    let mut log = Log::new();
    let applied = log.block(&[plain(&bytes("a")), plain(&bytes("a"))]);
    let replied = |before| Outcome::Replied { reply: journal_reply(before, b"a") };
    assert_eq!(applied.outcomes, [replied(0), replied(1)]);
    assert_eq!((applied.executed, applied.answered_from_table), (vec![], 0));
    assert_eq!(log.executor.stats().executed, 2);
}

#[test]
fn empty_block_advances_height_and_digest() {
    let mut log = Log::new();
    let applied = log.block(&[]);
    assert_eq!(applied.outcomes, []);
    assert_eq!(log.executor.applied(), Height::new(1));
    assert_ne!(log.executor.digest(), Digest::ZERO);
}

#[test]
#[should_panic(expected = "block 1 applied after 1")]
fn block_out_of_order_panics() {
    let mut log = Log::new();
    log.block(&[]);
    let block = log.blocks[0].clone();
    feed(&mut log.executor, &block);
}

#[test]
fn digest_is_equal_for_equal_blocks() {
    // Both a clone and a fresh executor reach the original's digest.
    let mut log = Log::new();
    let id = log.open(1);
    let mut clone = log.executor.clone();
    log.block(&[execute(id, 1, 0, "a"), plain(&bytes("b"))]);
    feed(&mut clone, &log.blocks[1]);
    let mut other = Log::new().executor;
    log.blocks.iter().for_each(|block| drop(feed(&mut other, block)));
    assert_eq!((clone.digest(), other.digest()), (log.executor.digest(), log.executor.digest()));
}

/// Returns a machine with fixed writes and a fixed reply. Two of them stand in for replicas that diverge.
fn scripted(writes: &'static [(&str, Option<&str>)], reply: &'static str) -> Arc<dyn StateMachine> {
    Arc::new(FnMachine(move |_: &Context, transaction: &mut Transaction| {
        for (key, value) in writes {
            match value {
                Some(value) => transaction.put(key.as_bytes(), value.as_bytes()).unwrap(),
                None => drop(transaction.delete(key.as_bytes()).unwrap()),
            }
        }
        bytes(reply)
    }))
}

#[test]
fn digest_detects_any_difference() {
    // A difference in a key, a value, the order of writes, an overwritten write, a delete or a reply changes the digest
    // of the same block.
    let machines = [
        scripted(&[], "r"),
        scripted(&[], "s"),
        scripted(&[("a", Some("1"))], "r"),
        scripted(&[("a", Some("2"))], "r"),
        scripted(&[("b", Some("1"))], "r"),
        scripted(&[("a", Some("1")), ("b", Some("1"))], "r"),
        scripted(&[("b", Some("1")), ("a", Some("1"))], "r"),
        scripted(&[("a", Some("2")), ("a", Some("1"))], "r"),
        scripted(&[("a", Some("1")), ("a", None)], "r"),
        scripted(&[("ab", Some("1"))], "r"),
        scripted(&[("a", Some("b1"))], "r"),
    ];
    let mut digests = std::collections::BTreeSet::new();
    let count = machines.len();
    for machine in machines {
        let mut log = Log::new();
        log.executor = Executor::with_machine(&genesis(8, 1000), machine);
        log.block(&[plain(&bytes("a"))]);
        let at_once = log.executor.digest();
        log.block(&[]);
        assert!(digests.insert(at_once));
        assert!(digests.insert(log.executor.digest()), "the digests stay different");
    }
    assert_eq!(digests.len(), 2 * count);
}

#[test]
fn write_set_is_reset_for_each_block() {
    let mut log = Log::new();
    log.block(&[plain(&bytes("a"))]);
    let one_write = log.executor.store().writes().len();
    log.block(&[plain(&bytes("b"))]);
    assert_eq!(log.executor.store().writes().len(), one_write);
    log.block(&[]);
    assert_eq!(log.executor.store().writes(), []);
}

#[test]
fn digest_covers_evictions() {
    // A different eviction shows at once, not only when the evicted client returns.
    let mut narrow = Log::with_limits(1, 1000);
    let mut wide = Log::with_limits(2, 1000);
    narrow.open(1);
    wide.open(1);
    assert_eq!(narrow.executor.digest(), wide.executor.digest());
    narrow.open(2);
    wide.open(2);
    assert_ne!(narrow.executor.digest(), wide.executor.digest());
}

#[test]
fn seed_differs_by_block_but_not_by_replica() {
    let echo_seed = FnMachine(|context: &Context, _: &mut Transaction| Bytes::from(context.seed().to_string()));
    let mut log = Log::new();
    log.executor = Executor::with_machine(&genesis(8, 1000), Arc::new(echo_seed));
    let mut other = log.executor.clone();
    let [first, second] = [log.block(&[plain(&bytes(""))]), log.block(&[plain(&bytes(""))])];
    assert_ne!(first.outcomes, second.outcomes);
    assert_eq!(feed(&mut other, &log.blocks[0]), first);
}

#[test]
fn state_does_not_retain_block_memory() {
    // Keys, values and cached replies must all be copies.
    let mut log = Log::new();
    log.executor = Executor::new(&genesis(8, 1000)).expect("the built-in machine");
    let id = log.open(1);
    let put = KvRequest::Put { key: bytes("key"), value: bytes("value") }.encode();
    let get = KvRequest::Get { key: bytes("key") }.encode();
    let request =
        |sequence, body: &Bytes| Command::Execute { session: id, sequence, acknowledged: 0, body: body.clone() };
    let applied = log.block(&[request(1, &put), request(2, &get), plain(&Bytes::from(vec![0; BLOCK_BYTES_MAX / 4]))]);
    assert_eq!(applied.executed.len(), 2);
    assert!(log.blocks[1].body().is_unique(), "something shares the memory of the block");
}

#[test]
fn query_changes_nothing() {
    let mut log = Log::new();
    log.block(&[plain(&bytes("a"))]);
    let before = (log.executor.digest(), log.executor.stats());
    assert_eq!(log.executor.query(&Bytes::new()).unwrap()[..], 1u64.to_le_bytes());
    assert_eq!((log.executor.digest(), log.executor.stats()), before);
}

#[test]
fn executor_prints_on_one_line() {
    let log = Log::new();
    assert_eq!(log.executor.to_string(), "applied=0 digest=00000000 sessions=0 keys=0");
}

#[test]
fn snapshot_point_follows_block_bytes() {
    // Each block counts with its body and the maximum header size. The count restarts at each snapshot point.
    let mut log = Log::with_genesis(Genesis { snapshot_bytes: 4096, ..genesis(8, 1000) });
    let mut sum = 0;
    let mut points = 0;
    for number in 0..60 {
        let applied = log.block(&vec![plain(&Bytes::from(vec![0; number * 7])); number % 5]);
        sum += (HEADER_BYTES_MAX + log.blocks.last().expect("just applied").body().len()) as u64;
        assert_eq!(applied.snapshot_point, sum >= 4096, "block {number}");
        if applied.snapshot_point {
            points += 1;
            sum = 0;
        }
        assert_eq!(log.executor.bytes_since_snapshot_point(), sum);
    }
    assert!(points > 3);
}

#[test]
fn snapshot_command_makes_a_snapshot_point() {
    let mut log = Log::new();
    assert!(!log.block(&[plain(&bytes("a"))]).snapshot_point);
    assert!(log.executor.bytes_since_snapshot_point() > 0);
    let applied = log.block(&[Command::Snapshot, plain(&bytes("a")), Command::Snapshot]);
    let point = Outcome::SnapshotPoint { height: Height::new(2) };
    assert_eq!([&applied.outcomes[0], &applied.outcomes[2]], [&point, &point]);
    assert!(applied.snapshot_point);
    assert_eq!(log.executor.bytes_since_snapshot_point(), 0);
    assert!(!log.block(&[]).snapshot_point);
}
