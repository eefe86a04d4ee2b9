//! Fuzzes snapshot chunks, which come from peers and from disk. The chunks must be rejected, or be exactly those that
//! the restored state would write. The input is a list of chunks, encoded like the commands of a block body.
#![no_main]

use bytes::Bytes;
use lockstep_fuzz::fuzz_target;
use lockstep_machine::{ChunkSizes, Executor, KeyValueWithFaults, Restoring};
use lockstep_types::block::decode_body;
use lockstep_types::{FaultModel, Genesis, ReplicaId, ServiceId};

fuzz_target!(|data: &[u8]| {
    let Ok(chunks) = decode_body(Bytes::copy_from_slice(data)) else { return };
    if let Some(state) = restored(&chunks) {
        let written: Vec<Bytes> = state.freeze().chunks(ChunkSizes::default()).collect();
        assert_eq!(written, chunks, "the restored state writes different chunks");
    }
});

fn restored(chunks: &[Bytes]) -> Option<Executor> {
    let mut restoring = Restoring::new(&frozen()).expect("a built-in machine");
    for chunk in chunks {
        restoring.chunk(chunk.clone()).ok()?;
    }
    restoring.finish().ok()
}

/// Returns the genesis of the fixture snapshots, which are the seeds.
fn frozen() -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([5; 16]),
        fault_model: FaultModel::Crash,
        voters: (1..=3).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
        machine: KeyValueWithFaults::NAME.into(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: 4096,
    }
}
