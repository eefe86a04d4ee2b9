//! A voter's signature on a snapshot. A backup needs it, because a client cannot tell replicas apart by their
//! addresses.

use std::collections::BTreeSet;

use lockstep_types::{Configuration, Digest, ServiceId};

use crate::signature::signed_digest;
use crate::{Check, Signature, Signer, Verifier};

fn endorsed_digest(service: ServiceId, manifest: Digest) -> Digest {
    signed_digest("lockstep manifest", service, manifest.as_bytes())
}

/// Signs the digest of the manifest of an agreed snapshot.
pub fn endorse(service: ServiceId, signer: &dyn Signer, manifest: Digest) -> Signature {
    signer.sign(&endorsed_digest(service, manifest))
}

/// Returns true if f+1 of the voters have endorsed the manifest, so that a correct replica computed it. Other
/// signatures are ignored. The configuration must come from a verified [`History`](crate::History).
pub fn is_endorsed(
    service: ServiceId,
    verifier: &dyn Verifier,
    configuration: &Configuration,
    manifest: Digest,
    signatures: impl IntoIterator<Item = Signature>,
) -> bool {
    let digest = endorsed_digest(service, manifest);
    let valid =
        signatures.into_iter().filter(|signature| verifier.are_valid(&[Check { digest, signature: *signature }]));
    let voters: BTreeSet<_> = valid.filter_map(|signature| signature.signer.voter_in(configuration).ok()).collect();
    voters.len() > configuration.liars_max()
}

#[cfg(test)]
mod tests {
    use lockstep_types::{FaultModel, Genesis};

    use super::*;
    use crate::{Ed25519, SecretKey};

    #[test]
    fn one_voter_cannot_endorse_a_manifest() {
        let keys = [1, 2, 3, 4, 5].map(|seed| SecretKey::from_seed([seed; 32]));
        let (service, manifest) = (ServiceId::from_bytes([1; 16]), Digest::of(b"manifest"));
        let genesis = Genesis {
            service,
            fault_model: FaultModel::Byzantine,
            voters: keys[..4].iter().map(|key| key.public_key().replica_id()).collect(),
            machine: String::new(),
            sessions_max: 0,
            reply_bytes_max: 0,
            snapshot_bytes: 0,
        };
        let configuration = genesis.configuration();
        let by = |index: usize| endorse(service, &keys[index], manifest);
        let suffices = |second| is_endorsed(service, &Ed25519::default(), &configuration, manifest, [by(0), second]);

        assert!(suffices(by(1)));
        assert!(!suffices(by(0)), "the same voter");
        assert!(!suffices(by(4)), "not a voter");
        assert!(!suffices(Signature { signer: keys[1].public_key(), ..by(0) }), "another voter's name");
        assert!(!suffices(endorse(service, &keys[1], Digest::ZERO)), "another manifest");
        assert!(!suffices(endorse(ServiceId::from_bytes([2; 16]), &keys[1], manifest)), "another service");
    }
}
