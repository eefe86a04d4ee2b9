//! The links between the replicas, and the failures that a service tolerates over them.
//!
//! A quorum counts only if its voters are all connected to each other, in both directions. Whichever of them is
//! nominated can then lead, and in the Byzantine model each hears the ballots of the others.
//!
//! ```text
//!     r1        All three voters are ready, because r2 and r3 hear the leader r1.
//!    /  \       The connected quorums are {r1, r2} and {r1, r3}.
//!  r2    r3     Neither survives the loss of r1, so the service tolerates no failure.
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use lockstep_types::ReplicaId;

/// The time for which missing links may block a drain in a Byzantine service.
pub const PROLONGED_AFTER: Duration = Duration::from_secs(3600);

/// The connection that one member opens to the peer port of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerLink {
    pub from: ReplicaId,
    pub to: ReplicaId,
}

/// The links that running members lack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingLinks {
    /// Those that have been missing for longer than a reconnection takes.
    pub lasting: BTreeSet<PeerLink>,
    /// Those, and the ones that may be reconnecting.
    pub all: BTreeSet<PeerLink>,
    /// True if some link or other has been missing for [`PROLONGED_AFTER`] without a break.
    pub is_prolonged: bool,
}

/// Returns true if a `quorum` of the `voters` has all links among its members.
pub fn has_connected_quorum(voters: &[ReplicaId], quorum: usize, missing: &BTreeSet<PeerLink>) -> bool {
    if voters.len() < quorum {
        return false;
    }
    let is_among_voters = |link: &&PeerLink| voters.contains(&link.from) && voters.contains(&link.to);
    let Some(link) = missing.iter().find(is_among_voters) else { return true };

    // A connected quorum lacks at least one end of that link.
    [link.from, link.to].into_iter().any(|end| has_connected_quorum(&without(voters, end), quorum, missing))
}

/// Returns how many of the `ready` voters may fail, whichever they are, so that a connected quorum remains.
pub fn tolerated_failures(ready: &[ReplicaId], quorum: usize, missing: &BTreeSet<PeerLink>) -> usize {
    tolerated_among(ready, ready, quorum, missing)
}

/// Like [`tolerated_failures`], if only the `exposed` ones of the `ready` voters can fail.
pub fn tolerated_among(
    exposed: &[ReplicaId],
    ready: &[ReplicaId],
    quorum: usize,
    missing: &BTreeSet<PeerLink>,
) -> usize {
    let spare = ready.len().saturating_sub(quorum).min(exposed.len());
    if missing.is_empty() {
        return spare;
    }
    (1..=spare).take_while(|failures| survives(exposed, ready, *failures, quorum, missing)).count()
}

fn survives(
    exposed: &[ReplicaId],
    voters: &[ReplicaId],
    failures: usize,
    quorum: usize,
    missing: &BTreeSet<PeerLink>,
) -> bool {
    if failures == 0 {
        return has_connected_quorum(voters, quorum, missing);
    }
    let mut candidates = voters.iter().filter(|voter| exposed.contains(voter));
    candidates.all(|failed| survives(exposed, &without(voters, *failed), failures - 1, quorum, missing))
}

fn without(voters: &[ReplicaId], excluded: ReplicaId) -> Vec<ReplicaId> {
    voters.iter().copied().filter(|voter| *voter != excluded).collect()
}

#[cfg(test)]
mod tests {
    use lockstep_types::FaultModel;

    use super::*;

    /// The definition, on sets of voters as bit masks: the size of the smallest set that meets every connected quorum,
    /// less one. Each of the `cuts` is the set of a missing link's two ends.
    fn by_definition(voters: u8, ready: u32, quorum: usize, cuts: &[u32]) -> usize {
        let sets = || 0..1_u32 << voters;
        let is_connected = |set: &u32| cuts.iter().all(|cut| set & cut != *cut);
        let is_ready_quorum = |set: &u32| set & !ready == 0 && set.count_ones() as usize == quorum;
        let quorums: Vec<u32> = sets().filter(is_ready_quorum).filter(is_connected).collect();
        let fatal = sets().filter(|lost| quorums.iter().all(|quorum| quorum & lost != 0));
        let smallest = fatal.map(u32::count_ones).min().expect("the loss of all voters is fatal");
        (smallest as usize).saturating_sub(1)
    }

    /// Compares all graphs with at most `cuts_max` missing links, while the first `unready` voters are not ready.
    fn compare(model: FaultModel, voters: u8, unready: u8, cuts_max: u32) {
        let id = |voter: u8| ReplicaId::from_bytes([voter; 16]);
        let pairs: Vec<(u8, u8)> = (0..voters).flat_map(|high| (0..high).map(move |low| (low, high))).collect();
        let quorum = model.quorum(voters.into());
        let ready: Vec<ReplicaId> = (unready..voters).map(id).collect();
        let ready_set: u32 = (unready..voters).map(|voter| 1 << voter).sum();

        for graph in (0..1_u32 << pairs.len()).filter(|graph| graph.count_ones() <= cuts_max) {
            let mut cuts = Vec::new();
            let mut missing = BTreeSet::new();
            for (index, &(low, high)) in pairs.iter().enumerate().filter(|(index, _)| graph & (1 << index) != 0) {
                cuts.push((1 << low) | (1 << high));
                // A link that is missing in either direction separates its ends.
                let (from, to) = if index % 2 == 0 { (low, high) } else { (high, low) };
                missing.insert(PeerLink { from: id(from), to: id(to) });
            }
            let expected = by_definition(voters, ready_set, quorum, &cuts);
            assert_eq!(tolerated_failures(&ready, quorum, &missing), expected, "{model:?} {ready_set:b} {cuts:?}");
        }
    }

    #[test]
    fn tolerated_failures_match_their_definition_on_all_small_graphs() {
        for model in [FaultModel::Crash, FaultModel::Byzantine] {
            for voters in 1..=5 {
                for unready in 0..=voters {
                    compare(model, voters, unready, u32::MAX);
                }
            }
            compare(model, 6, 0, u32::MAX);
            compare(model, 7, 0, 3);
            compare(model, 7, 1, 3);
        }
    }
}
