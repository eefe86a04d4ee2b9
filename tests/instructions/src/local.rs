//! Hot paths that need no engine: log record framing and the state machine.

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_machine::{Context, Executor, KeyValue, StateMachine, Store, Transaction};
use lockstep_types::block::encode_body;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Block, BlockHeader, Command, Digest, Epoch, Height, LogTime, SessionId, Slot, View};
use lockstep_wal::{Options, Record, Wal, WalId};

use crate::disk::MemoryDisk;
use crate::measured;
use crate::paths::REQUESTS;
use crate::trio::genesis;

/// The number of distinct keys.
const KEYS: u64 = 10_000;
/// An arbitrary record kind.
const BLOCK: u8 = 1;

/// Maps a number to a key. Consecutive numbers yield keys that are far apart.
pub fn key(number: u64) -> Bytes {
    format!("key-{:012}", number.wrapping_mul(7_919) % KEYS).into()
}

/// Returns a value of typical size.
pub fn value() -> Bytes {
    Bytes::from_static(&[b'v'; 100])
}

fn put(number: u64) -> Bytes {
    KvRequest::Put { key: key(number), value: value() }.encode()
}

fn block(height: u64, commands: &[Bytes]) -> Block {
    let header = BlockHeader {
        service: genesis().service,
        epoch: Epoch::FIRST,
        view: View::new(1, Slot::new(1)),
        height: Height::new(height),
        parent: Digest::ZERO,
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1_700_000_000_000 + height),
        change: None,
    };
    Block::new(header, encode_body(commands))
}

fn executes(sequence: u64) -> Vec<Bytes> {
    let session = |index| SessionId { height: Height::new(1), index };
    let execute = |index: u32| Command::Execute {
        session: session(index),
        sequence,
        acknowledged: sequence - 1,
        body: put(sequence * REQUESTS + u64::from(index)),
    };
    (0..REQUESTS as u32).map(|index| execute(index).encode()).collect()
}

/// Frames log batches that hold one block record and batch metadata.
pub fn log_frame(iterations: u64) {
    let id = WalId { service: [5; 16], replica: [1; 16] };
    let disk = Arc::new(MemoryDisk::default());
    let (mut wal, _) = Wal::open(disk, id, Options::default(), &mut |_| {}).expect("an empty disk");
    let block = block(2, &executes(1));
    for _ in 0..iterations {
        let payload = block.encode_parts().to_vec();
        let mut records = Some(vec![Record { kind: BLOCK, payload }]);
        measured(&mut || {
            let records = records.take().expect("once");
            black_box(wal.prepare(records, Bytes::from_static(&[3; 128])).expect("the batch fits in a segment"));
        });
    }
}

/// Applies blocks of session puts: decoding, session lookup, execution and digest.
pub fn execute_put(iterations: u64) {
    let mut executor = Executor::new(&genesis()).expect("a built-in machine");
    let open = |number: u64| Command::OpenSession { nonce: u128::from(number).to_le_bytes() }.encode();
    let opening: Vec<Bytes> = (0..REQUESTS).map(open).collect();
    let first = block(1, &opening);
    executor.apply(first.header(), first.hash(), &opening);
    for sequence in 1..=iterations {
        let commands = executes(sequence);
        let block = block(sequence + 1, &commands);
        measured(&mut || {
            black_box(executor.apply(block.header(), block.hash(), &commands));
        });
    }
    assert_eq!(executor.stats().executed, iterations * REQUESTS, "every request was executed");
}

/// Applies the requests as the executor applies one block, but without sessions and digests.
fn apply(requests: &[&[u8]], transaction: &mut Transaction) {
    let mut instance = KeyValue.instantiate(None).expect("a built-in machine is available");
    for requests in requests.chunks(Store::PREFETCH_BATCH) {
        instance.prefetch(requests, transaction.store());
        requests.iter().for_each(|request| drop(black_box(instance.apply(&Context::default(), request, transaction))));
    }
}

fn borrowed(requests: &[Bytes]) -> Vec<&[u8]> {
    requests.iter().map(|request| &**request).collect()
}

/// Returns a transaction whose store contains all keys.
fn filled() -> Transaction {
    let mut transaction = Transaction::default();
    let requests: Vec<Bytes> = (0..KEYS).map(put).collect();
    apply(&borrowed(&requests), &mut transaction);
    transaction
}

/// Overwrites existing keys, using only the state machine.
pub fn overwrite(iterations: u64) {
    let mut transaction = filled();
    for height in 2..iterations + 2 {
        let requests: Vec<Bytes> = (0..REQUESTS).map(|number| put(height * REQUESTS + number)).collect();
        let requests = borrowed(&requests);
        measured(&mut || apply(&requests, &mut transaction));
    }
}

/// Reads existing keys.
pub fn get(iterations: u64) {
    let (transaction, context) = (filled(), Context::default());
    let mut instance = KeyValue.instantiate(None).expect("a built-in machine is available");
    for round in 0..iterations {
        let get = |number| KvRequest::Get { key: key(round * REQUESTS + number) }.encode();
        let requests: Vec<Bytes> = (0..REQUESTS).map(get).collect();
        measured(&mut || {
            requests.iter().for_each(|request| drop(black_box(instance.query(&context, request, transaction.store()))));
        });
    }
}
