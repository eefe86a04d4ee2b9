//! The execution digest, which replicas compare to detect divergence.

use lockstep_types::codec::Writer;
use lockstep_types::{Digest, FeatureLevel, Outcome, SessionId};

use crate::system::System;

/// The encoded size of a typical write's outcome, used to preallocate the digest input.
const OUTCOME_BYTES: usize = 18;

/// Computes the next execution digest. Every variable-length part has a length prefix, so that different executions
/// never hash the same bytes.
pub(super) fn next(
    previous: Digest,
    block: Digest,
    writes: &[u8],
    outcomes: &[Outcome],
    evicted: &[SessionId],
    system: &System,
) -> Digest {
    let mut answers = Writer::with_capacity(8 + OUTCOME_BYTES * outcomes.len());
    answers.u32(count(outcomes));
    for outcome in outcomes {
        answers.nested(|out| outcome.write(out));
    }
    answers.u32(count(evicted));
    for session in evicted {
        answers.height(session.height).u32(session.index);
    }
    if system.level() > FeatureLevel::BASE {
        system.registers.write(&mut answers);
        answers.raw(Digest::of(system.store.writes()).as_bytes());
    }
    let length = (writes.len() as u64).to_le_bytes();
    Digest::of_parts(&[previous.as_bytes(), block.as_bytes(), &length, writes, &answers.finish()])
}

fn count<T>(list: &[T]) -> u32 {
    u32::try_from(list.len()).expect("the list is short")
}
