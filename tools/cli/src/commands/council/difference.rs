//! Says how a new council differs from the present one.
//!
//! A member approves offline, and the signed bytes hold only the new council. The present one is therefore the
//! proposer's claim, and the text says so. A false claim can hide a change from these lines, but not from the full list
//! of the new members that precedes them.

use lockstep_client::proof::PublicKey;
use lockstep_types::council::Council;

use super::file::ProposalFile;
use super::possession::new_councils;

/// Returns the lines that follow a proposal which replaces the council. Other proposals have none.
pub fn describe(file: &ProposalFile) -> String {
    let Some(present) = &file.claimed_council else { return String::new() };
    let mut text = String::new();
    for new in new_councils(&file.requests) {
        text += "\nthe proposer claims that this changes (not signed; check it with `lockstep council status`):";
        for difference in differences(present, &new) {
            text += &format!("\n  {difference}");
        }
    }
    text
}

fn differences(present: &Council, new: &Council) -> Vec<String> {
    let mut lines = Vec::new();
    if present.threshold() != new.threshold() {
        lines.push(format!("the threshold changes from {} to {}", present.threshold(), new.threshold()));
    }

    for member in new.members() {
        let name = &member.name;
        let key = PublicKey(member.key);
        let namesake = present.members().iter().find(|other| other.name == *name);
        match (present.member(&member.key), namesake) {
            (Some(owner), _) if owner.name == *name => {}
            (Some(owner), _) => lines.push(format!("the key of {} gets the name {name}", owner.name)),
            (None, Some(_)) => lines.push(format!("{name} gets the new key {key}")),
            (None, None) => lines.push(format!("{name} joins with the key {key}")),
        }
    }
    for member in present.members() {
        if new.member(&member.key).is_none() {
            lines.push(format!("the present key {} of {} loses its vote", PublicKey(member.key), member.name));
        }
    }

    if lines.is_empty() {
        lines.push("nothing".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::super::possession::tests::{council, key};
    use super::*;

    #[test]
    fn every_change_of_a_key_a_name_or_the_threshold_is_marked() {
        let present = council(2, &[("ada", 1), ("bo", 2), ("cy", 3)]);
        let after = |threshold, members: &[(&str, u8)]| differences(&present, &council(threshold, members));
        let new_key = PublicKey(key(4));
        let loss = format!("the present key {} of cy loses its vote", PublicKey(key(3)));

        assert_eq!(after(2, &[("ada", 1), ("bo", 2), ("cy", 3)]), ["nothing"]);
        assert_eq!(after(3, &[("ada", 1), ("bo", 2), ("cy", 3)]), ["the threshold changes from 2 to 3"]);
        assert_eq!(after(2, &[("ada", 1), ("bo", 2)]), [loss.as_str()]);
        assert_eq!(after(2, &[("ada", 1), ("bo", 2), ("di", 3)]), ["the key of cy gets the name di"]);
        assert_eq!(
            after(2, &[("ada", 1), ("bo", 2), ("cy", 4)]),
            [format!("cy gets the new key {new_key}"), loss.clone()]
        );
        assert_eq!(after(2, &[("ada", 1), ("bo", 2), ("di", 4)]), [format!("di joins with the key {new_key}"), loss]);
        assert_eq!(
            after(2, &[("ada", 2), ("bo", 1), ("cy", 3)]),
            ["the key of bo gets the name ada", "the key of ada gets the name bo"]
        );
    }
}
