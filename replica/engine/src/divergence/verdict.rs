//! Decides from the digests of all replicas whether the local state is correct. This is a pure function.
//!
//! Quorums are counted among the current voters and not among those at the time of the block. Members that joined since
//! have executed the block too, and members that left no longer respond. Two different digests for one height cannot
//! both have a quorum, so no more replicas are fenced at a time than the service tolerates as failures.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_types::{Digest, Height, Slot, planted};

use super::digests::Digests;

/// The point at which the local execution and a peer's differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mismatch {
    /// The lowest height at which they are known to differ.
    pub block: Height,
    /// The executions are known to be equal just below `block`.
    pub exact: bool,
    pub peer: Slot,
    /// The peer's digest at `block`.
    pub digest: Digest,
}

/// The verdict on the local state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No correct voter is known to differ.
    Unopposed,
    /// A voter differs, but a quorum that includes this replica agrees or has agreed with the local state.
    Upheld,
    /// A quorum agrees on a different state.
    Against(Mismatch),
    /// A voter differs, and neither side is known to have a quorum.
    Open(Mismatch),
}

/// The quorum rules that a verdict depends on.
pub(super) trait Voters {
    fn is_voter(&self, slot: Slot) -> bool;
    fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool;

    /// The number of voters whose digests may be lies.
    fn liars_max(&self) -> usize {
        0
    }
}

/// Returns whether a quorum that includes `me` has the local digest at `block` or above.
pub(super) fn is_upheld(
    me: Slot,
    local: &Digests,
    peers: &BTreeMap<Slot, &Digests>,
    voters: &impl Voters,
    block: Height,
) -> bool {
    let agrees = |remote: &Digests| {
        // A digest covers all earlier ones, so the newest common height decides.
        let Some(common) = local.newest_common(remote) else { return false };
        common >= block && local.get(common) == remote.get(common)
    };
    let agreeing = peers.iter().filter(|(_, remote)| agrees(remote)).map(|(slot, _)| *slot);
    voters.is_quorum(&agreeing.chain([me]).collect())
}

/// Compares the digests of `me` with those of its peers.
///
/// The `refuted` peers differ at a block for which a quorum has confirmed the local state, even if that quorum is not
/// reachable now. They count only as part of a quorum against this replica.
pub(super) fn verdict(
    me: Slot,
    local: &Digests,
    peers: &BTreeMap<Slot, &Digests>,
    refuted: &BTreeSet<Slot>,
    voters: &impl Voters,
) -> Verdict {
    let mut mismatches: BTreeMap<Slot, Mismatch> = BTreeMap::new();
    for (&slot, remote) in peers {
        if voters.is_voter(slot)
            && let Some(mismatch) = find_mismatch(local, slot, remote)
        {
            mismatches.insert(slot, mismatch);
        }
    }
    // So few voters may all be lying.
    if mismatches.len() <= voters.liars_max() || planted!("difference-ignored") {
        return Verdict::Unopposed;
    }
    if let Some(mismatch) = find_opposing_quorum(&mismatches, peers, voters) {
        return Verdict::Against(mismatch);
    }

    let is_open =
        |mismatch: &Mismatch| !refuted.contains(&mismatch.peer) && !is_upheld(me, local, peers, voters, mismatch.block);
    let earliest_open = mismatches.into_values().filter(is_open).min_by_key(|mismatch| mismatch.block);
    match earliest_open {
        Some(mismatch) => Verdict::Open(mismatch),
        None => Verdict::Upheld,
    }
}

/// Returns the earliest mismatch of a quorum of the differing peers that agree with each other, if there is one.
fn find_opposing_quorum(
    mismatches: &BTreeMap<Slot, Mismatch>,
    peers: &BTreeMap<Slot, &Digests>,
    voters: &impl Voters,
) -> Option<Mismatch> {
    // Look for a height at which a quorum of the differing peers agree with each other. It is enough to try the ends of
    // each peer's differing range, and the height just below each point where two of them diverge.
    let mut heights: BTreeSet<Height> = BTreeSet::new();
    for (slot, mismatch) in mismatches {
        let remote = peers[slot];
        heights.insert(mismatch.block);
        heights.insert(remote.last());
        for other in mismatches.keys() {
            if let Some(difference) = remote.first_difference(peers[other]) {
                heights.insert(difference.prev());
            }
        }
    }

    for height in heights {
        // Group the peers that differ from this replica at this height by their digest.
        let mut sides: BTreeMap<Digest, BTreeSet<Slot>> = BTreeMap::new();
        for (slot, mismatch) in mismatches {
            if mismatch.block <= height
                && let Some(digest) = peers[slot].get(height)
            {
                sides.entry(digest).or_default().insert(*slot);
            }
        }
        if let Some(side) = sides.values().find(|side| voters.is_quorum(side)) {
            let earliest = side.iter().map(|slot| mismatches[slot]).min_by_key(|mismatch| mismatch.block);
            return Some(earliest.expect("a quorum is not empty"));
        }
    }
    None
}

fn find_mismatch(local: &Digests, peer: Slot, remote: &Digests) -> Option<Mismatch> {
    let block = local.first_difference(remote)?;
    let below = block.prev();
    // All states are equal before the first block.
    let exact = below == Height::ZERO || local.get(below).is_some_and(|digest| Some(digest) == remote.get(below));
    let digest = remote.get(block).expect("both windows contain the block");
    Some(Mismatch { block, exact, peer, digest })
}

#[cfg(test)]
mod tests {
    use super::super::digests::tests::digests;
    use super::*;

    /// The voters with slots 1 to n.
    struct All(u32);

    impl Voters for All {
        fn is_voter(&self, slot: Slot) -> bool {
            slot.get() <= self.0
        }

        fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool {
            slots.iter().filter(|slot| self.is_voter(**slot)).count() > self.0 as usize / 2
        }
    }

    /// Returns the verdict of replica 1 among `voters`. `others` holds the digests of replicas 2 and up.
    fn judge(voters: u32, local: &Digests, others: &[Digests]) -> Verdict {
        judge_refuted(voters, &[], local, others)
    }

    /// As [`judge`], with some peers refuted.
    fn judge_refuted(voters: u32, refuted: &[u32], local: &Digests, others: &[Digests]) -> Verdict {
        let peers = (2..).map(Slot::new).zip(others).collect();
        let refuted = refuted.iter().copied().map(Slot::new).collect();
        verdict(Slot::new(1), local, &peers, &refuted, &All(voters))
    }

    fn mismatch_of(verdict: Verdict) -> (u64, bool, u32) {
        let (Verdict::Against(mismatch) | Verdict::Open(mismatch)) = verdict else { panic!("{verdict:?}") };
        (mismatch.block.get(), mismatch.exact, mismatch.peer.get())
    }

    #[test]
    fn equal_digests_are_unopposed() {
        let local = digests(1, "", "aaaa");
        assert_eq!(judge(3, &local, &[local.clone(), digests(1, "", "aaaaaa")]), Verdict::Unopposed);
        assert_eq!(
            judge(3, &local, &[Digests::default(), digests(20, "b", "b")]),
            Verdict::Unopposed,
            "nothing in common"
        );
    }

    #[test]
    fn differing_quorum_is_against_at_first_block() {
        let others = [digests(1, "", "aaaa"), digests(1, "", "aaa")];
        let verdict = judge(3, &digests(1, "", "aabaa"), &others);
        assert!(matches!(verdict, Verdict::Against(_)), "{verdict:?}");
        assert_eq!(mismatch_of(verdict), (3, true, 2));
    }

    #[test]
    fn agreeing_quorum_upholds() {
        let local = digests(1, "", "aaaa");
        assert_eq!(judge(3, &local, &[local.clone(), digests(1, "", "ab")]), Verdict::Upheld);
        // A peer whose digests end below the block does not count for either side.
        let verdict = judge(3, &local, &[digests(1, "", "a"), digests(1, "", "ab")]);
        assert!(matches!(verdict, Verdict::Open(_)), "{verdict:?}");
    }

    #[test]
    fn one_against_one_of_three_voters_is_open() {
        let verdict = judge(3, &digests(1, "", "aaaa"), &[digests(1, "", "aaba")]);
        assert!(matches!(verdict, Verdict::Open(_)), "{verdict:?}");
        assert_eq!(mismatch_of(verdict), (3, true, 2));
    }

    #[test]
    fn three_different_results_are_open() {
        let verdict = judge(3, &digests(1, "", "aaaa"), &[digests(1, "", "aaba"), digests(1, "", "abaa")]);
        assert!(matches!(verdict, Verdict::Open(_)), "{verdict:?}");
    }

    #[test]
    fn refuted_peer_counts_only_within_a_quorum() {
        let local = digests(1, "", "aaaa");
        let wrong = digests(1, "", "abaa");
        assert_eq!(judge_refuted(3, &[2], &local, std::slice::from_ref(&wrong)), Verdict::Upheld);
        assert_eq!(mismatch_of(judge_refuted(3, &[2], &local, &[wrong.clone(), digests(1, "", "aaab")])), (4, true, 3));
        assert!(matches!(judge_refuted(3, &[2], &local, &[wrong.clone(), wrong]), Verdict::Against(_)));
    }

    #[test]
    fn quorum_that_diverges_later_is_still_against() {
        // Both others differ from this replica at block 2, and from each other at block 4.
        let verdict = judge(3, &digests(1, "", "aaaaa"), &[digests(1, "", "abaaa"), digests(1, "", "abaca")]);
        assert!(matches!(verdict, Verdict::Against(_)), "{verdict:?}");
        assert_eq!(mismatch_of(verdict), (2, true, 2));
    }

    #[test]
    fn mismatch_below_known_digests_is_not_exact() {
        let others = [digests(4, "aba", "aa"), digests(4, "aba", "a")];
        let verdict = judge(3, &digests(1, "", "aaaaa"), &others);
        assert_eq!(mismatch_of(verdict), (4, false, 2));
        // A peer that has the block itself makes the result exact, because the two peers agree at a height that both
        // have.
        let others = [digests(4, "aba", "aa"), digests(1, "", "abaaa")];
        assert_eq!(mismatch_of(judge(3, &digests(1, "", "aaaaa"), &others)), (2, true, 3));
    }

    #[test]
    fn differing_standby_is_ignored() {
        let local = digests(1, "", "aaaa");
        assert_eq!(judge(1, &local, &[digests(1, "", "ab")]), Verdict::Unopposed);
        assert_eq!(judge(3, &local, &[local.clone(), local.clone(), digests(1, "", "ab")]), Verdict::Unopposed);
    }

    #[test]
    fn at_most_a_minority_is_fenced() {
        // Try every assignment of three possible results to five replicas.
        for case in 0..3u32.pow(5) {
            let result = |replica: u32| digests(1, "", ["aa", "ab", "ac"][(case / 3u32.pow(replica) % 3) as usize]);
            let against = (0..5).filter(|replica| {
                let peers: BTreeMap<Slot, Digests> = (0..5)
                    .filter(|other| other != replica)
                    .map(|other| (Slot::new(other + 1), result(other)))
                    .collect();
                let peers = peers.iter().map(|(slot, digests)| (*slot, digests)).collect();
                let verdict = verdict(Slot::new(replica + 1), &result(*replica), &peers, &BTreeSet::new(), &All(5));
                matches!(verdict, Verdict::Against(_))
            });
            assert!(against.count() <= 2, "assignment {case}");
        }
    }
}
