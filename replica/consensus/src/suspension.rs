//! A replica whose disk may be an old copy (`docs/internals/protocol.md#rollback-detection`).
//!
//! It does not know what it has lost, so the host suspends it: it fetches blocks as during log recovery, but toward a
//! target that no chain reaches. The host decides when it has all that it may have acknowledged.

use lockstep_types::{Height, View};

use crate::effects::{Effects, Moment};
use crate::replica::Replica;

/// The recovery target of a suspended replica.
const UNREACHABLE: (View, Height) = (View::before(u64::MAX), Height::ZERO);

impl Replica {
    /// Keeps this replica from voting until [`Input::Resume`](crate::Input::Resume). This must precede the first step.
    /// Returns the recovery target that it had.
    pub fn suspend(&mut self) -> Option<(View, Height)> {
        self.recovery_target.replace(UNREACHABLE)
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.recovery_target == Some(UNREACHABLE)
    }

    pub(crate) fn resume(&mut self, now: Moment, target: Option<(View, Height)>, voted: View, out: &mut Effects) {
        self.recovery_target = target;
        // A peer's vote may belong to a view that this replica has already led, and a view has only one chain
        // (counterexample "restarted-leader"). A vote for a later round rules that view out.
        if voted > self.view && self.can_vote() {
            let successor = self.config().successor(self.me);
            self.vote_for(now, View::new(voted.round.saturating_add(1), successor), out);
        }
    }
}
