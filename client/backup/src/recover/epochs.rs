//! Holds the volumes of a Byzantine service against the membership changes that are known from elsewhere.
//!
//! Each volume's certificates have been verified, but the keys of an epoch can still sign after it has ended.

use lockstep_client::proof::History;
use lockstep_types::{Epoch, Genesis, Height};

use super::{RecoverError, Survivor, VolumeReport};

/// Makes the volumes unusable that contradict `trusted`, or continue an epoch that is known to have ended.
///
/// # Errors
/// Two volumes prove different changes, and `trusted` does not decide between them.
pub fn check_epochs(survivors: &mut [Survivor], trusted: Option<(&Genesis, &History)>) -> Result<(), RecoverError> {
    if let Some((genesis, known)) = trusted {
        for survivor in survivors.iter_mut() {
            if survivor.salvage.as_ref().is_some_and(|it| it.genesis != *genesis || is_fork(&it.history, known)) {
                reject(survivor, "it contradicts genesis.json or epochs.json");
            }
        }
    }
    let proven = survivors.iter().filter_map(|it| it.salvage.as_ref()).map(|it| (&it.genesis, &it.history));
    let longest = proven.chain(trusted).max_by_key(|(_, history)| history.newest().epoch());
    let Some((genesis, known)) = longest.map(|(genesis, known)| (genesis.clone(), known.clone())) else {
        return Ok(());
    };
    for survivor in survivors {
        let Some(salvage) = survivor.salvage.as_ref().filter(|it| it.genesis == genesis) else { continue };
        if is_fork(&salvage.history, &known) {
            return Err(RecoverError::Fork { path: survivor.report.path.clone() });
        }
        if has_ended(&known, salvage.configuration().epoch(), salvage.head().height) {
            reject(survivor, "its last block lies beyond the end of its epoch");
        } else if trusted.is_some() {
            survivor.report.epoch = known.newest().epoch().get();
            survivor.report.voters = known.newest().voters().values().map(ToString::to_string).collect();
        }
    }
    Ok(())
}

fn reject(survivor: &mut Survivor, cause: &str) {
    *survivor =
        Survivor { report: VolumeReport::unusable(survivor.report.path.clone(), cause.to_owned()), salvage: None };
}

fn is_fork(one: &History, other: &History) -> bool {
    let mut pairs = one.changes_from(Epoch::FIRST).iter().zip(other.changes_from(Epoch::FIRST));
    pairs.any(|(one, other)| one.header != other.header)
}

fn has_ended(known: &History, epoch: Epoch, head: Height) -> bool {
    known.end_of(epoch).is_some_and(|end| head >= end.header.height)
}
