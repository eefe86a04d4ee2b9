//! Helpers that make a replica's state diverge and that inspect its divergence status.

use bytes::Bytes;
use lockstep_engine::{Cause, DivergenceStatus, Operation, StateDoubt};
use lockstep_machine::KeyValueWithFaults;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, Height};

use super::Group;

pub fn put(key: Bytes) -> Operation {
    let body = KvRequest::Put { key, value: Bytes::from_static(b"value") }.encode();
    Operation::Command(Command::Plain { body }.encode())
}

/// Commits a put that corrupts the state of `replica`, either once or on every execution (`always`). Returns the height
/// of the block and the key.
pub fn diverge(group: &mut Group, replica: u32, always: bool) -> (Height, Bytes) {
    let key = KeyValueWithFaults::key(&format!("r{replica}"), always);
    let leader = group.leader().expect("there is a leader");
    group.ask(leader, put(key.clone()));
    (group.status(leader).applied, key)
}

pub fn divergence_of(group: &Group, replica: u32) -> Option<DivergenceStatus> {
    group.status(replica).divergence
}

/// Returns the reported block, whether that block is exact, and the reported key.
pub fn difference(found: DivergenceStatus) -> (Height, bool, Option<Bytes>) {
    let Cause::Differs { block, exact, key, .. } = found.cause else { panic!("{found}") };
    (block, exact, key)
}

pub fn key(group: &Group, replica: u32) -> Option<Bytes> {
    difference(divergence_of(group, replica)?).2
}

pub fn has_state(group: &Group, replica: u32, state: StateDoubt) -> bool {
    divergence_of(group, replica).is_some_and(|found| found.state == state)
}

pub fn state(group: &Group, replica: u32) -> Option<StateDoubt> {
    divergence_of(group, replica).map(|found| found.state)
}
