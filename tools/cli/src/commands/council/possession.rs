//! Checks that the members of a new council hold their keys. A council that cannot reach its threshold can never be
//! replaced, so one lost or mistyped key can lock a service for ever.
//!
//! A member's *proof of possession* is its signature on the proposal that sets the council, so `approve` collects the
//! proofs and the approvals in one pass. A signature covers the service, the number and every request of its proposal,
//! and therefore cannot approve anything else. The first council has a proposal with the number [`SEATING`].
//!
//! The check guards against mistakes of those who have the authority for the change, so the replicas do not repeat it.

use std::io::{IsTerminal, stdin};

use bytes::Bytes;
use curve25519_dalek::edwards::CompressedEdwardsY;
use lockstep_client::proof::PublicKey;
use lockstep_types::control::Control;
use lockstep_types::council::{Approval, Council};

use crate::CliError;
use crate::output::confirm;

/// The number of the proposal that gives a service its first council. The admin key or a founding member carries it
/// out. No replica passes it, because resolutions start at 1.
pub const SEATING: u64 = 0;

/// Returns the councils that these requests set.
pub fn new_councils(requests: &[Bytes]) -> Vec<Council> {
    let new_council = |request: &Bytes| match Control::decode(request) {
        Ok(Control::SetCouncil(council)) => Some(council),
        _ => None,
    };
    requests.iter().filter_map(new_council).collect()
}

/// Fails if a member's key cannot have come from a secret key.
///
/// Every Ed25519 public key is a point of prime order. About half of all strings are points, and an eighth of the
/// points have that order, so this catches about 15 of 16 typos.
pub fn check_keys(council: &Council) -> Result<(), CliError> {
    for member in council.members() {
        let point = CompressedEdwardsY(member.key).decompress();
        let has_prime_order = point.is_some_and(|point| point.is_torsion_free() && !point.is_small_order());
        if !has_prime_order {
            return Err(CliError::Usage(format!(
                "the key {} of {} is mistyped or weak; copy it again from `lockstep key show DIR`",
                PublicKey(member.key),
                member.name
            )));
        }
    }
    Ok(())
}

/// Checks that enough members of the `new` council have signed its proposal. `present` is the council that it replaces.
pub async fn check(new: &Council, present: Option<&Council>, signatures: &[Approval]) -> Result<(), CliError> {
    check_keys(new)?;
    let signers: Vec<_> = signatures.iter().map(|signature| signature.key).collect();
    let Some(unproven) = describe_unproven(new, &signers) else { return Ok(()) };

    let proven = signers.iter().filter(|key| new.member(key).is_some()).count();
    if proven >= new.threshold() {
        eprintln!("lockstep: warning: {unproven}");
        return Ok(());
    }

    let shortage = format!(
        "only {proven} of the {} members that the new council needs have signed; {unproven}\n\
         have them sign the proposal with `lockstep council approve`, and check their keys",
        new.threshold()
    );
    // Scripts for release 0.1.3 collect only the approvals of the present members, and must keep working. A signature
    // of anybody else shows that proofs were asked for, even if its key is the one that was mistyped.
    let has_only_approvals = present.is_some_and(|present| signers.iter().all(|key| present.member(key).is_some()));
    if !has_only_approvals {
        return Err(CliError::Unmet(shortage));
    }
    eprintln!("lockstep: warning: {shortage}");
    ask_on_terminal().await
}

/// Names the members that are not among the `signers`. Returns `None` if there are none.
pub fn describe_unproven(council: &Council, signers: &[[u8; 32]]) -> Option<String> {
    let unproven = council.members().iter().filter(|member| !signers.contains(&member.key));
    let lines: String = unproven.map(|member| format!("\n  {}  {}", member.name, PublicKey(member.key))).collect();
    if lines.is_empty() {
        return None;
    }
    Some(format!("these members have not proved that they hold their keys:{lines}"))
}

/// Asks whether to continue without the proofs, if there is somebody to ask.
pub async fn ask_on_terminal() -> Result<(), CliError> {
    if !stdin().is_terminal() {
        return Ok(());
    }
    let question = "If these keys are wrong, the service may never be changed again. Set the council without a proof?";
    confirm(question, "the council").await
}

#[cfg(test)]
pub mod tests {
    use lockstep_client::proof::{SecretKey, Signer};
    use lockstep_types::council::Member;

    use super::*;

    /// Returns the public key with this seed.
    pub fn key(seed: u8) -> [u8; 32] {
        SecretKey::from_seed([seed; 32]).public_key().0
    }

    /// Returns a council whose members have these names and seeds.
    pub fn council(threshold: u8, members: &[(&str, u8)]) -> Council {
        let members = members.iter().map(|(name, seed)| Member::new(*name, key(*seed))).collect();
        Council::new(members, threshold).unwrap()
    }

    fn is_accepted(key: [u8; 32]) -> bool {
        check_keys(&Council::new(vec![Member::new("ada", key)], 1).unwrap()).is_ok()
    }

    #[test]
    fn every_generated_key_is_accepted_and_no_weak_one() {
        assert!((0..=255).map(key).all(is_accepted));
        for point in curve25519_dalek::constants::EIGHT_TORSION {
            assert!(!is_accepted(point.compress().0));
        }
    }

    #[test]
    fn most_typos_are_refused() {
        let mut accepted = 0;
        for place in 0..32 {
            for difference in 1..16 {
                let mut mistyped = key(1);
                mistyped[place] ^= difference;
                accepted += usize::from(is_accepted(mistyped));
            }
        }
        assert!(accepted < 32 * 15 / 10, "{accepted}");
    }
}
