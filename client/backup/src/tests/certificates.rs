//! Tests of what a faulty replica of a Byzantine service cannot get into the archive.

use lockstep_client::proof::{Ballot, Certificate, SecretKey, Signer, Step};
use lockstep_types::block::encode_body;
use lockstep_types::{Block, BlockHeader, Epoch, View};

use super::*;
use crate::tail::Position;

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn block(parent: Digest, millis: u64) -> Block {
    let (height, log_time) = (Height::new(1), LogTime::from_millis(millis));
    let (epoch, view, body) = (Epoch::FIRST, View::ZERO, Digest::ZERO);
    let header = BlockHeader { service: SERVICE, epoch, view, height, parent, body, log_time, change: None };
    Block::new(header, encode_body(&[]))
}

fn certify(block: &Block, signers: &[u8]) -> Certificate {
    let ballot = Ballot::vote(block.height(), 0, Step::Precommit, Some(block.hash()));
    let mut signatures: Vec<_> = signers.iter().map(|signer| ballot.sign(SERVICE, &key(*signer)).signature).collect();
    signatures.sort_by_key(|signature| signature.signer);
    Certificate { ballot, signatures }
}

#[test]
fn block_needs_its_link_and_the_certificate_of_a_quorum() {
    let voters = (1..=4).map(|number| key(number).public_key().replica_id()).collect();
    let configuration = Genesis { fault_model: FaultModel::Byzantine, voters, ..genesis() }.configuration();
    let mut position = Position { service: SERVICE, block: BlockRef::GENESIS, configuration };
    let (decided, invented, unlinked) =
        (block(Digest::ZERO, 1), block(Digest::ZERO, 2), block(Digest::of(b"other"), 1));
    let valid = certify(&decided, &[1, 2, 3]);
    let copied = Certificate { signatures: valid.signatures.clone(), ..certify(&invented, &[]) };
    for (block, certificate) in [
        (&invented, valid.clone()),
        (&invented, copied),
        (&invented, certify(&invented, &[1])),
        (&invented, certify(&invented, &[1, 5, 6])),
        (&unlinked, certify(&unlinked, &[1, 2, 3])),
    ] {
        assert!(position.advance(block, Some(certificate)).is_err());
    }
    assert_eq!(position.advance(&decided, Some(valid)), Ok(()));
    assert_eq!(position.block, decided.reference());
}
