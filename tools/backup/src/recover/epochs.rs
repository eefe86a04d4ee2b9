//! Holds the volumes of a Byzantine service against the membership changes that are known from elsewhere.
//!
//! Each volume's certificates have been verified, but the keys of an epoch can still sign after it has ended.

use lockstep_client::proof::History;
use lockstep_types::{Epoch, Genesis};

use super::report::{genesis_id, voter_ids};
use super::{RecoverError, Survivor, VolumeReport};

const CONTRADICTS: &str = "it contradicts genesis.json or epochs.json";
const ENDED: &str = "its last block lies beyond the end of its epoch";

/// Makes the volumes unusable that contradict `trusted`, or continue an epoch that is known to have ended.
///
/// # Errors
/// Two volumes prove different changes, and `trusted` does not decide between them.
pub fn check_epochs(survivors: &mut [Survivor], trusted: Option<(&Genesis, &History)>) -> Result<(), RecoverError> {
    if let Some((genesis, known)) = trusted {
        for survivor in survivors.iter_mut() {
            let Some(salvage) = &survivor.salvage else { continue };
            if salvage.genesis != *genesis || is_fork(&salvage.history, known) {
                reject(survivor, CONTRADICTS);
            }
        }
    }

    // Hold the remaining volumes against the longest history, whether a volume or the caller has it.
    let salvages = survivors.iter().filter_map(|survivor| survivor.salvage.as_ref());
    let proven = salvages.map(|salvage| (&salvage.genesis, &salvage.history));
    let longest = proven.chain(trusted).max_by_key(|(_, history)| history.newest().epoch());
    let Some((genesis, known)) = longest.map(|(genesis, known)| (genesis.clone(), known.clone())) else {
        return Ok(());
    };
    for survivor in survivors {
        let Some(salvage) = &survivor.salvage else { continue };
        // `plan` reports the volumes of another service.
        if salvage.genesis != genesis {
            continue;
        }
        if is_fork(&salvage.history, &known) {
            return Err(RecoverError::Fork { path: survivor.report.path.clone() });
        }
        if has_ended(&known, &survivor.report) {
            reject(survivor, ENDED);
        } else if trusted.is_some() {
            adopt_voters(&mut survivor.report, &known);
        }
    }
    Ok(())
}

/// Like [`check_epochs`], for the report of a volume that another process has read. A report has no certificates, so a
/// later epoch than the known ones can be neither proven nor refuted.
pub fn check_report(report: &mut VolumeReport, genesis: &Genesis, known: &History) {
    if report.error.is_some() {
        return;
    }
    let voters = known.configuration(Epoch::new(report.epoch)).map(voter_ids);
    let has_other_voters = voters.as_ref().is_some_and(|voters| !report.voters.is_empty() && *voters != report.voters);
    if report.genesis != genesis_id(genesis) || has_other_voters {
        *report = VolumeReport::unusable(report.path.clone(), CONTRADICTS.to_owned());
    } else if has_ended(known, report) {
        *report = VolumeReport::unusable(report.path.clone(), ENDED.to_owned());
    } else if voters.is_some() {
        adopt_voters(report, known);
    } else {
        let note = format!("epochs.json does not reach its epoch {}", report.epoch);
        report.warning = match report.warning.take() {
            Some(earlier) => Some(format!("{earlier}; {note}")),
            None => Some(note),
        };
    }
}

/// Makes the newest known voters those that can vouch for a snapshot.
fn adopt_voters(report: &mut VolumeReport, known: &History) {
    report.epoch = known.newest().epoch().get();
    report.voters = voter_ids(known.newest());
}

fn reject(survivor: &mut Survivor, cause: &str) {
    *survivor =
        Survivor { report: VolumeReport::unusable(survivor.report.path.clone(), cause.to_owned()), salvage: None };
}

/// Returns whether two histories differ in a change that both have.
fn is_fork(one: &History, other: &History) -> bool {
    let mut pairs = one.changes_from(Epoch::FIRST).iter().zip(other.changes_from(Epoch::FIRST));
    pairs.any(|(one, other)| one.header != other.header)
}

/// Returns whether the volume claims an epoch that had ended at its height.
fn has_ended(known: &History, report: &VolumeReport) -> bool {
    known.end_of(Epoch::new(report.epoch)).is_some_and(|end| report.height >= end.header.height.get())
}

#[cfg(test)]
mod tests {
    use lockstep_client::proof::EpochChange;
    use lockstep_types::{Block, BlockHeader, Change, Digest, Height, ReplicaId};

    use super::*;
    use crate::tests::certificates::{block, byzantine_genesis, certify};

    #[test]
    fn report_is_held_against_the_known_epochs() {
        let (genesis, first) = (byzantine_genesis(), block(Digest::ZERO, 1));
        let change = Some(Change::AddStandby { replica: ReplicaId::from_bytes([9; 16]) });
        let end = Block::new(BlockHeader { height: Height::new(5), change, ..*first.header() }, first.body().clone());
        let mut known = History::new(&genesis);
        known.extend(&EpochChange { header: *end.header(), certificate: certify(&end, &[1, 2, 3]) }).unwrap();
        let at = |epoch, height| VolumeReport {
            genesis: genesis_id(&genesis),
            voters: voter_ids(known.newest()),
            epoch,
            height,
            ..VolumeReport::default()
        };
        for (mut report, error, warning) in [
            (at(1, 4), None, None),
            (at(2, 9), None, None),
            (at(1, 5), Some(ENDED), None),
            (VolumeReport { voters: vec!["other".to_owned()], ..at(2, 9) }, Some(CONTRADICTS), None),
            (VolumeReport { genesis: "other".to_owned(), ..at(2, 9) }, Some(CONTRADICTS), None),
            (at(3, 9), None, Some("epochs.json does not reach its epoch 3")),
            (VolumeReport::unusable(String::new(), "lost".to_owned()), Some("lost"), None),
        ] {
            check_report(&mut report, &genesis, &known);
            assert_eq!((report.error.as_deref(), report.warning.as_deref()), (error, warning));
        }
    }
}
