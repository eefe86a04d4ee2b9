//! Resolves the names by which users refer to a replica: its slot, its address, or a prefix of its ID.

use lockstep_client::ReplicaStatus;
use lockstep_types::{ReplicaId, Slot};

use crate::CliError;
use crate::values::host_and_port;
use crate::view::Row;

/// The minimum length of an ID prefix. A shorter number is a slot.
const PREFIX_MIN: usize = 4;

/// A member with all the names that identify it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    /// The slot.
    pub slot: Slot,
    /// The replica ID.
    pub replica: ReplicaId,
    /// The client address, if known.
    pub address: Option<String>,
}

impl Named {
    fn matches(&self, name: &str) -> bool {
        let slot = name.strip_prefix('r').unwrap_or(name);
        let by_slot = slot.len() < PREFIX_MIN && slot.parse() == Ok(self.slot.get());
        let by_identity = name.len() >= PREFIX_MIN && self.replica.to_string().starts_with(&name.to_ascii_lowercase());
        by_slot || by_identity || self.address.as_deref() == Some(host_and_port(name))
    }

    /// Formats the slot, the short ID and the address.
    pub fn names(&self) -> String {
        let address = self.address.as_deref().unwrap_or("(address unknown)");
        format!("{} {} {address}", self.slot, &self.replica.to_string()[..8])
    }
}

/// Builds a [`Named`], taking the address from `rows`.
pub fn named(slot: Slot, replica: ReplicaId, rows: &[Row]) -> Named {
    let row = rows.iter().find(|row| row.replica == Some(replica));
    Named { slot, replica, address: row.map(|row| row.address.clone()) }
}

/// Returns the voters that `leader` reports.
pub fn voters(leader: &ReplicaStatus, rows: &[Row]) -> Vec<Named> {
    let voters = leader.members.iter().filter(|member| member.votes);
    voters.map(|voter| named(voter.slot, voter.replica, rows)).collect()
}

/// Returns all members that `leader` reports.
pub fn members(leader: &ReplicaStatus, rows: &[Row]) -> Vec<Named> {
    leader.members.iter().map(|member| named(member.slot, member.replica, rows)).collect()
}

/// Finds the replica that `name` identifies. `what` is the noun for error messages, such as `voter`.
///
/// # Errors
/// Fails if no replica or more than one matches.
pub fn find<'a>(what: &str, name: &str, among: &'a [Named]) -> Result<&'a Named, CliError> {
    let matching: Vec<&Named> = among.iter().filter(|replica| replica.matches(name)).collect();
    match matching[..] {
        [one] => Ok(one),
        [] => {
            let names: Vec<String> = among.iter().map(Named::names).collect();
            Err(CliError::Usage(format!("no {what} matches {name:?}; the {what}s are {}", names.join(", "))))
        }
        _ => {
            let names: Vec<String> = matching.into_iter().map(Named::names).collect();
            Err(CliError::Usage(format!("{name:?} matches several {what}s: {}; use a longer prefix", names.join(", "))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters() -> Vec<Named> {
        let voter = |slot, first, second, address: Option<&str>| {
            let mut id = [0; 16];
            (id[0], id[1], id[2]) = (0xab, first, second);
            Named { slot: Slot::new(slot), replica: ReplicaId::from_bytes(id), address: address.map(str::to_owned) }
        };
        vec![
            voter(1, 0x10, 1, Some("127.0.0.1:7400")),
            voter(2, 0x20, 2, Some("127.0.0.1:7410")),
            voter(12, 0x20, 3, None),
        ]
    }

    fn slot(name: &str) -> Result<u32, String> {
        find("voter", name, &voters()).map(|voter| voter.slot.get()).map_err(|error| error.to_string())
    }

    #[test]
    fn voter_is_found_by_any_name() {
        for (name, found) in
            [("r1", 1), ("2", 2), ("r12", 12), ("127.0.0.1:7410", 2), ("ab10", 1), ("AB2003", 12), ("ab20020000", 2)]
        {
            assert_eq!(slot(name), Ok(found), "{name}");
        }
    }

    #[test]
    fn unknown_name_lists_the_voters() {
        for name in ["r3", "3", "ab1", "ab11", "127.0.0.1:7420", ""] {
            assert_eq!(
                slot(name),
                Err(format!(
                    "no voter matches {name:?}; the voters are r1 ab100100 127.0.0.1:7400, r2 ab200200 127.0.0.1:7410, \
                     r12 ab200300 (address unknown)"
                ))
            );
        }
    }

    #[test]
    fn ambiguous_prefix_is_rejected() {
        assert_eq!(
            slot("ab20"),
            Err("\"ab20\" matches several voters: r2 ab200200 127.0.0.1:7410, r12 ab200300 (address unknown); use a \
                 longer prefix"
                .to_owned())
        );
    }
}
