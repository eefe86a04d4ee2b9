//! Runs the example state machine of `docs/state-machines.md`, and checks that the page shows the same code.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{Change, Context, Executor, StateMachine, Store};
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockHeader, Command, Digest, Epoch, FaultModel, Genesis, Height, LogTime, Outcome, ReplicaId, ServiceId,
    Slot, View,
};

/// A counter for each key. A request is a key, and increments its counter.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counter;

impl Counter {
    /// The name of this machine in a genesis.
    pub const NAME: &str = "Counter";
}

impl StateMachine for Counter {
    fn apply(&self, _: &Context, requests: &[&[u8]], store: &mut Store) -> Vec<Bytes> {
        requests.iter().map(|key| increment(key, store)).collect()
    }

    fn check(&self, _: &[u8], value: &[u8]) -> Result<(), &'static str> {
        if value.len() == 8 { Ok(()) } else { Err("a counter must have eight bytes") }
    }

    fn query(&self, request: &[u8], store: &Store) -> Bytes {
        Bytes::copy_from_slice(&store.get(request).map_or(0, decode).to_le_bytes())
    }
}

/// Returns the new count, or an empty reply if the key is too long for the store.
fn increment(key: &[u8], store: &mut Store) -> Bytes {
    if key.len() > Store::KEY_BYTES_MAX {
        return Bytes::new();
    }
    store.update(key, |stored| {
        let count = stored.map_or(0, decode).wrapping_add(1).to_le_bytes();
        (Change::Put(count.to_vec()), Bytes::copy_from_slice(&count))
    })
}

fn decode(stored: &Bytes) -> u64 {
    u64::from_le_bytes(*stored.first_chunk().expect("stored counters have eight bytes"))
}

fn executor() -> Executor {
    let genesis = Genesis {
        service: ServiceId::from_bytes([7; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![ReplicaId::from_bytes([1; 16])],
        machine: Counter::NAME.into(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    };
    Executor::with_machine(&genesis, Arc::new(Counter))
}

#[test]
fn counter_is_deterministic() {
    let body = Bytes::from_static(b"visits");
    let commands = vec![Command::Plain { body: body.clone() }.encode(); 3];
    let header = BlockHeader {
        service: ServiceId::from_bytes([7; 16]),
        epoch: Epoch::FIRST,
        view: View::new(1, Slot::new(1)),
        height: Height::new(1),
        parent: Digest::ZERO,
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1),
        change: None,
    };
    let block = Block::new(header, encode_body(&commands));
    let [mut one, mut other] = [executor(), executor()];
    let applied = one.apply(block.header(), block.hash(), &commands);
    assert_eq!(applied.outcomes[2], Outcome::Replied { reply: Bytes::copy_from_slice(&3_u64.to_le_bytes()) });
    assert_eq!(other.apply(block.header(), block.hash(), &commands).outcomes, applied.outcomes);
    assert_eq!(one.digest(), other.digest());
    assert_eq!(one.query(&body), Bytes::copy_from_slice(&3_u64.to_le_bytes()));
    assert!(one.store().iter().all(|(key, value)| Counter.check(key, value).is_ok()));
}

#[test]
fn counter_rejects_oversized_key() {
    let mut store = Store::default();
    assert_eq!(increment(&[0; Store::KEY_BYTES_MAX + 1], &mut store), Bytes::new());
    assert!(store.is_empty());
}

#[test]
fn documented_example_matches_this_file() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/state-machines.md");
    let document = std::fs::read_to_string(&path).expect("the document");
    let start = document.find("/// A counter for each key.").expect("the page has the example");
    let (example, _) = document[start..].split_once("```").expect("the example ends");
    let code = include_str!("counter.rs");
    assert!(code.contains(example), "docs/state-machines.md and this file differ");
}
