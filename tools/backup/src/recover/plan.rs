//! Chooses the volume from which a service is recovered, and explains what that means for its writes.

use std::collections::BTreeSet;

use lockstep_types::FaultModel;

use super::{RecoverError, VolumeReport};

/// The choice of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The index of the chosen report.
    pub chosen: usize,
    /// True if the chosen volume has every acknowledged write.
    pub is_complete: bool,
    /// The text that a user must see before confirming. It has no control characters apart from newlines.
    pub explanation: String,
}

/// Chooses the most advanced volume, as an election would.
///
/// # Errors
/// No volume is usable, or the volumes belong to different services.
pub fn plan(volumes: &[VolumeReport]) -> Result<RecoveryPlan, RecoverError> {
    let usable = || volumes.iter().enumerate().filter(|(_, volume)| volume.error.is_none());
    // Of equal volumes, `max_by_key` returns the last one.
    let Some((index, chosen)) = usable().rev().max_by_key(|(_, volume)| rank(volumes, volume)) else {
        return Err(RecoverError::NoUsableVolume { reasons: lines(volumes.iter().map(describe)) });
    };
    if usable().any(|(_, volume)| volume.service != chosen.service || volume.genesis != chosen.genesis) {
        let service = |volume: &VolumeReport| {
            format!("  {}: service {}, genesis {}", volume.path, volume.service, volume.genesis)
        };
        return Err(RecoverError::DifferentServices { services: lines(usable().map(|(_, volume)| service(volume))) });
    }

    let mut text = vec![format!("Service {} ({}, fault model {})", chosen.service, chosen.machine, chosen.fault_model)];
    text.extend(volumes.iter().map(describe));
    text.extend([String::new(), format!("The most advanced volume is {}, with block {}.", chosen.path, chosen.block)]);
    let is_complete = !chosen.is_byzantine() && meets_every_quorum(volumes, chosen);
    if chosen.is_byzantine() {
        text.extend(byzantine_losses(volumes, chosen));
    } else {
        text.extend(crash_losses(volumes, chosen, is_complete));
    }
    text.extend(
        [
            "",
            "The recovered service has a new id, so clients must be restarted. The volumes are not changed.",
            "The old service must never run again. If its quorum returned, two services would accept writes.",
        ]
        .map(str::to_owned),
    );
    Ok(RecoveryPlan { chosen: index, is_complete, explanation: lines(text.into_iter()) })
}

/// Orders logs by view and then by height. A Byzantine log has only decided blocks, so its view does not matter, but a
/// proven state outranks one that may be forged. Of equal logs, an undamaged one is better.
fn rank(volumes: &[VolumeReport], volume: &VolumeReport) -> impl Ord + use<> {
    let view = if volume.is_byzantine() { (0, 0) } else { (volume.view_round, volume.view_leader) };
    let is_proven = !volume.is_byzantine() || volume.snapshot.is_none() || holders(volumes, volume) > liars(volumes);
    let is_undamaged = volume.warning.is_none();
    let starts_at_genesis = volume.snapshot.is_none();
    (is_proven, view, volume.height, is_undamaged, starts_at_genesis)
}

/// Returns how many voters of the newest proven epoch hold the snapshot on which `volume` rests.
fn holders(volumes: &[VolumeReport], volume: &VolumeReport) -> usize {
    let Some(snapshot) = &volume.snapshot else { return 0 };
    let has_proven_voters = |other: &VolumeReport| !other.voters.is_empty();
    let newest = volumes.iter().max_by_key(|other| (has_proven_voters(other), other.epoch, other.voters.len()));
    let voters = &newest.unwrap_or(volume).voters;

    let holding = volumes.iter().filter(|other| other.snapshots.contains(snapshot) || *other == volume);
    // Two copies of one replica's volume count once.
    let replicas: BTreeSet<&String> = holding.map(|other| &other.replica).collect();
    replicas.into_iter().filter(|replica| voters.contains(replica)).count()
}

/// Returns the number of replicas that may lie. A faulty volume cannot lower it by showing an old membership.
fn liars(volumes: &[VolumeReport]) -> usize {
    volumes.iter().map(|volume| FaultModel::Byzantine.tolerated(volume.voters.len())).fold(1, usize::max)
}

fn describe(volume: &VolumeReport) -> String {
    let VolumeReport { path, replica, height, view_round, view_leader, time, .. } = volume;
    let summary = format!("  {path}: replica {replica:.8}, height {height}, view {view_round}.{view_leader}, {time}");
    match (&volume.error, &volume.warning) {
        (Some(error), _) => format!("  {path}: unusable: {error}"),
        (None, Some(warning)) => format!("{summary}; {warning}"),
        (None, None) => summary,
    }
}

/// Returns how many of these voters have a volume that holds all that they acknowledged.
fn intact(volumes: &[VolumeReport], voters: &[String]) -> usize {
    let is_intact = |volume: &&VolumeReport| volume.error.is_none() && volume.warning.is_none();
    let has_intact_volume = |voter: &&String| volumes.iter().filter(is_intact).any(|volume| volume.replica == **voter);
    voters.iter().filter(has_intact_volume).count()
}

/// Returns whether the other voters were too few to commit a block without one of the intact volumes.
fn meets_every_quorum(volumes: &[VolumeReport], chosen: &VolumeReport) -> bool {
    let meets = |voters: &[String]| {
        let lost = voters.len() - intact(volumes, voters);
        lost < FaultModel::Crash.quorum(voters.len())
    };
    // If the last membership change may be uncommitted, the previous voters may have committed blocks too.
    !chosen.voters.is_empty() && meets(&chosen.voters) && meets(&chosen.previous_voters)
}

fn crash_losses(volumes: &[VolumeReport], chosen: &VolumeReport, is_complete: bool) -> Vec<String> {
    let count = format!("{} of {} voters", intact(volumes, &chosen.voters), chosen.voters.len());
    let mut text = if is_complete {
        vec![format!(
            "No acknowledged write is lost: the volumes of {count} are intact, and every quorum included one."
        )]
    } else {
        vec![
            may_be_lost(chosen),
            format!("The volumes of {count} are intact, so the other replicas may have committed writes without them."),
            "If the replica was a leader that had been cut off, writes from just before that time may be lost too."
                .to_owned(),
        ]
    };
    text.push("Writes that no client saw acknowledged may appear, because the end of the log is used too.".to_owned());
    text
}

fn byzantine_losses(volumes: &[VolumeReport], chosen: &VolumeReport) -> Vec<String> {
    let mut text = vec![
        may_be_lost(chosen),
        "A volume cannot prove that the voters decided no later block.".to_owned(),
        "Writes that were decided but never confirmed to a client may appear.".to_owned(),
    ];
    if volumes.iter().any(|volume| volume.error.is_none() && volume.height > chosen.height) {
        text.push("A volume with a greater height was passed over, because its snapshot may be forged.".to_owned());
    }
    let Some(snapshot) = &chosen.snapshot else {
        text.push("The state is computed from the first block on, and certificates prove every block.".to_owned());
        return text;
    };
    let height = snapshot.split(':').next().unwrap_or_default();
    let found = holders(volumes, chosen);
    let liars = liars(volumes);
    text.push(format!("Certificates prove only the blocks above the snapshot at height {height}."));
    if found > liars {
        text.push(format!(
            "The volumes of {found} voters hold that snapshot, so at least one correct replica computed it."
        ));
    } else {
        text.push(format!(
            "Nothing proves that snapshot: a faulty replica could have forged it, unless {} voters' volumes hold it.",
            liars + 1
        ));
    }
    text
}

fn may_be_lost(chosen: &VolumeReport) -> String {
    format!("Writes after height {} ({}) may be lost.", chosen.height, chosen.time)
}

/// Joins lines and escapes their control characters, because paths and reports are not ours.
fn lines(lines: impl Iterator<Item = String>) -> String {
    let escape = |character: char| {
        if character.is_control() { character.escape_default().to_string() } else { character.to_string() }
    };
    lines.map(|line| line.chars().map(escape).collect()).collect::<Vec<String>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(replica: &str, voters: &str, view_round: u64, height: u64) -> VolumeReport {
        VolumeReport {
            path: format!("/{replica}"),
            replica: replica.to_owned(),
            voters: voters.chars().map(String::from).collect(),
            view_round,
            height,
            time: "noon".to_owned(),
            ..VolumeReport::default()
        }
    }

    fn warned(volume: VolumeReport) -> VolumeReport {
        VolumeReport { warning: Some("damaged".to_owned()), ..volume }
    }

    #[test]
    fn later_view_outranks_a_longer_log() {
        let chosen = |volumes: &[VolumeReport]| plan(volumes).unwrap().chosen;
        assert_eq!(chosen(&[volume("a", "abc", 1, 20), volume("b", "abc", 2, 11)]), 1);
        assert_eq!(chosen(&[volume("a", "abc", 2, 12), volume("b", "abc", 2, 11)]), 0);
        assert_eq!(chosen(&[warned(volume("a", "abc", 2, 11)), volume("b", "abc", 2, 11)]), 1);
    }

    #[test]
    fn nothing_is_lost_only_if_intact_voters_meet_every_quorum() {
        let is_complete = |volumes: &[VolumeReport]| plan(volumes).unwrap().is_complete;
        let [a, b, standby] = ["a", "b", "s"].map(|replica| volume(replica, "abc", 1, 9));
        assert!(is_complete(&[a.clone(), b.clone()]));
        assert!(is_complete(&[volume("a", "ab", 1, 9)]));
        for other in [a.clone(), warned(b.clone()), standby] {
            assert!(!is_complete(&[a.clone(), other]));
        }
        let changing = VolumeReport { previous_voters: a.voters.clone(), ..volume("a", "ab", 1, 10) };
        assert!(!is_complete(&[changing]), "b and c may have replaced the change");
        assert!(plan(&[a]).unwrap().explanation.contains("\nWrites after height 9 (noon) may be lost.\n"));
    }

    #[test]
    fn byzantine_snapshot_needs_more_holders_than_liars() {
        let [a, b] = ["a", "b"].map(|replica| VolumeReport {
            fault_model: "Byzantine".to_owned(),
            snapshot: Some("7:ff".to_owned()),
            snapshots: vec!["7:ff".to_owned()],
            ..volume(replica, "abcd", 1, 9)
        });
        assert!(plan(&[a.clone(), a.clone()]).unwrap().explanation.contains("Nothing proves that snapshot"));
        let forged = VolumeReport {
            snapshot: Some("99:00".to_owned()),
            snapshots: Vec::new(),
            voters: vec!["c".to_owned()],
            ..VolumeReport { replica: "c".to_owned(), height: 99, ..a.clone() }
        };
        assert!(plan(std::slice::from_ref(&forged)).unwrap().explanation.contains("Nothing proves that snapshot"));
        let with_liar = plan(&[forged, a.clone(), b.clone()]).unwrap();
        assert!(with_liar.chosen == 1 && with_liar.explanation.contains("passed over"), "{with_liar:?}");
        let without_a = VolumeReport { epoch: 4, fault_model: a.fault_model.clone(), ..volume("c", "bcde", 1, 8) };
        assert_eq!(
            plan(&[a.clone(), b.clone(), without_a]).unwrap().chosen,
            2,
            "a removed replica vouches for nothing"
        );
        let both = plan(&[a, b]).unwrap();
        assert!(!both.is_complete && both.explanation.contains("volumes of 2 voters hold that snapshot"), "{both:?}");
    }

    #[test]
    fn foreign_and_unusable_volumes_are_named() {
        let foreign = VolumeReport { service: "other".to_owned(), ..volume("b", "abc", 1, 1) };
        let error = plan(&[volume("a", "abc", 1, 9), foreign]).unwrap_err().to_string();
        assert!(error.contains("different services") && error.contains("/b: service other"), "{error}");
        let error = plan(&[VolumeReport::unusable("/a\x1b".to_owned(), "why\n".to_owned())]).unwrap_err().to_string();
        assert!(error.ends_with(r"  /a\u{1b}: unusable: why\n"), "{error}");
    }
}
