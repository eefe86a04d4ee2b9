//! Decides which replicas must be replaced, and why.
//!
//! The decision is a pure function of the replicas' statuses and directories.
//! [`replacement`](crate::local::replacement) builds the commands that carry it out.

use std::collections::BTreeSet;

use lockstep_client::ReplicaStatus;
use lockstep_types::membership::Configuration;
use lockstep_types::{ReplicaId, Slot};

/// The observed state of the replica in one directory.
#[derive(Debug, Default)]
pub struct Observation<'a> {
    /// The replica's status, if it responded.
    pub response: Option<&'a ReplicaStatus>,
    /// The reason why the replica is not running, such as `failed to start: …`.
    pub start_failure: Option<&'a str>,
    /// The IDs associated with this directory, from its identity file and from the genesis.
    pub known: [Option<ReplicaId>; 2],
}

/// The reason why a replica must be replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The replica does not start.
    StartFailure(String),
    /// The directory was empty, so the process is a new replica that is not a member.
    Lost,
    /// The replica retired because its data was rolled back.
    Retired(String),
    /// The replica was removed from the service.
    Removed,
}

/// A replica that must be replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultyReplica {
    /// The index of the replica's directory.
    pub index: usize,
    /// The reason.
    pub fault: Fault,
    /// The member to remove once the new replica votes. `None` if it has already been removed.
    pub old: Option<Slot>,
}

/// Returns the replicas that must be replaced, given the current `members`.
pub fn find(members: &Configuration, replicas: &[Observation]) -> Vec<FaultyReplica> {
    let present: BTreeSet<ReplicaId> =
        replicas.iter().filter_map(|observed| Some(observed.response?.replica)).collect();
    let mut missing: BTreeSet<Slot> =
        members.members().filter(|(_, replica)| !present.contains(replica)).map(|(slot, _)| slot).collect();
    let mut found: Vec<FaultyReplica> = Vec::new();
    for (index, observed) in replicas.iter().enumerate() {
        let Some(fault) = fault(members, observed) else { continue };
        // A retired or removed replica still responds with its old ID. For the others, only the IDs that the directory
        // records can name the member.
        let own_id = match fault {
            Fault::Retired(_) | Fault::Removed => observed.response.map(|status| status.replica),
            Fault::StartFailure(_) | Fault::Lost => None,
        };
        let own_slot = own_id.and_then(|replica| members.slot_of(replica));
        // A copied directory records a running replica's ID, so a recorded ID counts only if its member is missing.
        let mut recorded_slots = observed.known.iter().flatten().filter_map(|replica| members.slot_of(*replica));
        let old = own_slot.or_else(|| recorded_slots.find(|slot| missing.contains(slot)));
        if let Some(old) = old {
            missing.remove(&old);
        }
        found.push(FaultyReplica { index, fault, old });
    }

    // After an earlier replacement, a directory may identify no current member. Assign it a missing member that no
    // other directory accounts for.
    for faulty in &mut found {
        if faulty.old.is_none() && faulty.fault != Fault::Removed {
            faulty.old = missing.pop_first();
        }
    }
    found
}

fn fault(members: &Configuration, observed: &Observation) -> Option<Fault> {
    let Some(status) = observed.response else {
        return observed.start_failure.map(|why| Fault::StartFailure(why.to_owned()));
    };
    if let Some(why) = &status.retired {
        return Some(Fault::Retired(why.clone()));
    }
    if members.removed().values().any(|replica| *replica == status.replica) {
        return Some(Fault::Removed);
    }
    let lost = status.genesis.is_none() && members.slot_of(status.replica).is_none();
    lost.then_some(Fault::Lost)
}

impl Fault {
    /// Describes the fault as a phrase that follows the replica's name.
    pub fn describe(&self) -> String {
        match self {
            Fault::StartFailure(why) => why.clone(),
            Fault::Lost => "has lost its data and is a new replica that is not a member yet".to_owned(),
            Fault::Retired(why) => format!("has retired: {why}"),
            Fault::Removed => "was removed from the service and cannot rejoin".to_owned(),
        }
    }

    /// Returns `true` if the old directory must be moved away before a new replica can start.
    pub fn must_move_directory(&self) -> bool {
        match self {
            Fault::StartFailure(_) | Fault::Retired(_) | Fault::Removed => true,
            Fault::Lost => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_client::SnapshotsStatus;
    use lockstep_types::Change;

    use super::*;
    use crate::fixtures::{genesis, row};

    fn id(byte: u8) -> ReplicaId {
        ReplicaId::from_bytes([byte; 16])
    }

    fn member(byte: u8) -> ReplicaStatus {
        let status = row(u32::from(byte), SnapshotsStatus::default()).response.expect("a reachable replica");
        ReplicaStatus { genesis: Some(genesis()), ..status }
    }

    fn old(members: &Configuration, replicas: &[Observation]) -> Vec<(usize, Option<u32>)> {
        find(members, replicas).into_iter().map(|found| (found.index, found.old.map(Slot::get))).collect()
    }

    #[test]
    fn faulty_replica_is_matched_to_its_member() {
        let members = genesis().configuration();
        let (one, three) = (member(1), member(3));
        let blank = ReplicaStatus { genesis: None, ..member(7) };
        let retired = ReplicaStatus { retired: Some("rolled back".to_owned()), ..member(2) };
        let with = |second| {
            let observed = |response| Observation { response: Some(response), ..Observation::default() };
            [observed(&one), second, observed(&three)]
        };
        let start_failure = Observation { start_failure: Some("failed to start: error"), ..Observation::default() };
        assert_eq!(old(&members, &with(start_failure)), [(1, Some(2))]);
        assert_eq!(
            old(&members, &with(Observation { response: Some(&blank), ..Observation::default() })),
            [(1, Some(2))]
        );
        assert_eq!(
            old(&members, &with(Observation { response: Some(&retired), ..Observation::default() })),
            [(1, Some(2))]
        );
        let two = member(2);
        assert_eq!(old(&members, &with(Observation { response: Some(&two), ..Observation::default() })), []);
        // A copy has the ID of a running replica, which must not be removed.
        let copy = Observation {
            start_failure: Some("was not started"),
            known: [Some(id(1)), Some(id(2))],
            ..Observation::default()
        };
        assert_eq!(old(&members, &with(copy)), [(1, Some(2))]);
    }

    #[test]
    fn earlier_replacement_is_matched_to_its_new_slot() {
        let members = genesis().configuration();
        let members = members.apply(&Change::AddStandby { replica: id(7) }).expect("a new replica");
        let members = members.apply(&Change::Promote { slot: Slot::new(4) }).expect("a standby");
        let members = members.apply(&Change::Remove { slot: Slot::new(2) }).expect("a voter");
        let (one, three, removed) = (member(1), member(3), member(2));
        let observed = |response| Observation { response: Some(response), ..Observation::default() };
        let start_failure = Observation {
            start_failure: Some("failed to start: error"),
            known: [None, Some(id(2))],
            ..Observation::default()
        };
        assert_eq!(old(&members, &[observed(&one), start_failure, observed(&three)]), [(1, Some(4))]);
        assert_eq!(old(&members, &[observed(&one), observed(&removed), observed(&three)]), [(1, None)]);
    }
}
