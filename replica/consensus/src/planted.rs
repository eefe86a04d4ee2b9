//! Hooks for planted bugs, which check that the tests detect a broken rule (see `make planted`).
//!
//! An `inject!` line has no effect unless the crate is built with `--cfg planted` and the named bug is enabled. Skip
//! these lines when reading: the code around them is the correct rule. Faulty variants that do not fit on the hook's
//! line are defined here.

use alloc::collections::BTreeMap;

use lockstep_types::{BlockRef, Slot, View};

use crate::effects::{Effects, Moment};
use crate::replica::{Replica, Role};

/// Overrides a local variable, or returns early, if the named bug is enabled.
macro_rules! inject {
    (planted!($bug:literal), return $value:expr) => {
        if lockstep_types::planted!($bug) {
            return $value;
        }
    };
    (planted!($bug:literal), $variable:ident = $value:expr) => {
        let $variable = if lockstep_types::planted!($bug) { $value } else { $variable };
    };
}

/// Like `assert!`, but skipped in builds with planted bugs.
///
/// Some planted bugs violate these invariants directly. Stopping there would not show that the simulator can detect the
/// consequences from the outside.
macro_rules! invariant {
    ($condition:expr, $($message:tt)+) => {
        assert!(cfg!(planted) || $condition, $($message)+)
    };
}

pub(crate) use {inject, invariant};

/// Faulty: selects a chain by its length and ignores its view.
pub(crate) fn longest_chain(certificate: &BTreeMap<Slot, BlockRef>) -> BlockRef {
    *certificate.values().max_by_key(|head| head.height).expect("a quorum is not empty")
}

/// Faulty: builds a certificate from the votes for any view.
pub(crate) fn votes_for_any_view(replica: &Replica) -> BTreeMap<Slot, BlockRef> {
    let peers = replica.peer_votes.iter().map(|(slot, (_, head))| (*slot, *head));
    peers.chain([(replica.me, replica.chain.head())]).collect()
}

/// Faulty: starts a view change without a pre-vote.
pub(crate) fn skip_pre_vote(replica: &mut Replica, now: Moment, view: View, out: &mut Effects) {
    if !matches!(replica.role, Role::Leader(_)) {
        replica.vote_for(now, view, out);
    }
}
