//! The reasons why the consensus core rejects an input.

use core::fmt;

use lockstep_types::{ChangeError, Epoch, Height, Slot, View};

/// The reason why an input was rejected, such as a late or invalid message. It never indicates a fault in this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reject {
    /// The message belongs to a view other than the current one, normally an older one.
    StaleView {
        /// The message's view.
        received: View,
        /// The current view.
        current: View,
    },
    /// The message names a view so far ahead that no correct replica can be in it.
    FarView {
        /// The current view.
        current: View,
    },
    /// The message is valid only from, or to, the leader of its view.
    WrongLeader {
        /// The view.
        view: View,
        /// The replica that was treated as the leader.
        from: Slot,
    },
    /// The sender is not a known member, or the input names a slot that is not a voter.
    UnknownSlot {
        /// The slot.
        slot: Slot,
    },
    /// The sender was removed and the removal is settled. The host may tell it so, since it can never rejoin.
    Removed {
        /// The slot.
        slot: Slot,
    },
    /// The message asks for a vote, and this replica is not a voter or is recovering.
    NotAVoter,
    /// The leader refused a membership change.
    Change(ChangeRefusal),
    /// A block has the wrong service, epoch, view, height or parent.
    InvalidBlock {
        /// The height in the block's header.
        height: Height,
    },
    /// The blocks would replace a committed block.
    BelowCommitted {
        /// The first height that would be replaced.
        height: Height,
        /// The committed height.
        committed: Height,
    },
    /// An acknowledgement names a block that is not on the leader's chain.
    OtherChain {
        /// The acknowledged height.
        height: Height,
    },
    /// A reply matches no outstanding request.
    Unexpected,
    /// This replica is not the leader, or is not ready for the proposal, membership change or leadership transfer.
    NotReady,
}

impl Reject {
    /// Every label that [`Self::reason`] returns for a peer's message. The other labels result only from local input.
    pub const REASONS: &'static [&'static str] = &[
        "stale_view",
        "far_view",
        "wrong_leader",
        "unknown_slot",
        "removed_member",
        "not_a_voter",
        "invalid_block",
        "below_committed",
        "other_chain",
        "unexpected_reply",
    ];

    /// Returns a stable snake_case name for the variant, for use as a metric label.
    pub fn reason(&self) -> &'static str {
        match self {
            Reject::StaleView { .. } => "stale_view",
            Reject::FarView { .. } => "far_view",
            Reject::WrongLeader { .. } => "wrong_leader",
            Reject::UnknownSlot { .. } => "unknown_slot",
            Reject::Removed { .. } => "removed_member",
            Reject::NotAVoter => "not_a_voter",
            Reject::Change(_) => "change_refused",
            Reject::InvalidBlock { .. } => "invalid_block",
            Reject::BelowCommitted { .. } => "below_committed",
            Reject::OtherChain { .. } => "other_chain",
            Reject::Unexpected => "unexpected_reply",
            Reject::NotReady => "not_ready",
        }
    }
}

/// The reason why a leader refuses a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ChangeRefusal {
    /// The change is invalid for the current configuration, or has already been made.
    Impossible(ChangeError),
    /// The membership has changed since the caller read it.
    OtherEpoch {
        /// The epoch on which the caller based the change.
        expected: Epoch,
        /// The current epoch.
        now: Epoch,
    },
    /// Another change is not committed yet.
    InFlight {
        /// The height of that change.
        height: Height,
    },
    /// The standby to promote has not responded recently, is not caught up, or is suspected of divergence.
    Lagging {
        /// The standby.
        slot: Slot,
    },
    /// Too few of the remaining voters are healthy and caught up to form a quorum.
    NoQuorumLeft {
        /// The voter to remove.
        slot: Slot,
        /// The number of healthy voters that would remain.
        left: usize,
        /// The size of a quorum after the removal.
        needed: usize,
    },
}

impl fmt::Display for ChangeRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChangeRefusal::Impossible(error) => error.fmt(f),
            ChangeRefusal::OtherEpoch { expected, now } => {
                write!(f, "the change expects membership epoch {expected}, but the current epoch is {now}")
            }
            ChangeRefusal::InFlight { height } => write!(f, "the change at {height} is not committed yet"),
            ChangeRefusal::Lagging { slot } => write!(f, "{slot} is not caught up"),
            ChangeRefusal::NoQuorumLeft { slot, left, needed } => {
                let noun = if *left == 1 { "caught-up voter" } else { "caught-up voters" };
                write!(f, "without {slot} only {left} {noun} would be left, and {needed} are needed")
            }
        }
    }
}

impl fmt::Display for Reject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reject::StaleView { received, current } => write!(f, "stale view {received} < {current}"),
            Reject::FarView { current } => write!(f, "view is too far ahead of {current}"),
            Reject::WrongLeader { view, from } => write!(f, "{from} does not lead view {view}"),
            Reject::UnknownSlot { slot } => write!(f, "{slot} is unknown"),
            Reject::Removed { slot } => write!(f, "{slot} was removed"),
            Reject::NotAVoter => f.write_str("this replica cannot vote"),
            Reject::Change(refusal) => refusal.fmt(f),
            Reject::InvalidBlock { height } => write!(f, "invalid block at {height}"),
            Reject::BelowCommitted { height, committed } => {
                write!(f, "block {height} is not above the committed height {committed}")
            }
            Reject::OtherChain { height } => write!(f, "acknowledged block {height} is not on this chain"),
            Reject::Unexpected => f.write_str("unexpected reply"),
            Reject::NotReady => f.write_str("not the leader, or not ready"),
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::{Height, Slot, View};

    use super::Reject;

    #[test]
    fn reasons_lists_the_label_of_every_peer_rejection() {
        let (view, slot, height) = (View::ZERO, Slot::new(1), Height::ZERO);
        let rejections = [
            Reject::StaleView { received: view, current: view },
            Reject::FarView { current: view },
            Reject::WrongLeader { view, from: slot },
            Reject::UnknownSlot { slot },
            Reject::Removed { slot },
            Reject::NotAVoter,
            Reject::InvalidBlock { height },
            Reject::BelowCommitted { height, committed: height },
            Reject::OtherChain { height },
            Reject::Unexpected,
        ];
        assert_eq!(rejections.map(|reject| reject.reason()), Reject::REASONS);
    }
}
