//! Tests of what a faulty replica of a Byzantine service cannot do to the archive.

use futures::{FutureExt, StreamExt};
use lockstep_client::proof::{Ballot, Certificate, SecretKey, Signer, Step};
use lockstep_types::block::encode_body;
use lockstep_types::{Block, BlockHeader, Epoch, View};

use super::*;
use crate::service::Witnesses;
use crate::tail::{Next, Page, Position, choose};

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

pub fn block(parent: Digest, millis: u64) -> Block {
    let (height, log_time) = (Height::new(1), LogTime::from_millis(millis));
    let (epoch, view, body) = (Epoch::FIRST, View::ZERO, Digest::ZERO);
    let header = BlockHeader { service: SERVICE, epoch, view, height, parent, body, log_time, change: None };
    Block::new(header, encode_body(&[]))
}

pub fn certify(block: &Block, signers: &[u8]) -> Certificate {
    let ballot = Ballot::vote(block.height(), 0, Step::Precommit, Some(block.hash()));
    let mut signatures: Vec<_> = signers.iter().map(|signer| ballot.sign(SERVICE, &key(*signer)).signature).collect();
    signatures.sort_by_key(|signature| signature.signer);
    Certificate { ballot, signatures }
}

pub fn byzantine_genesis() -> Genesis {
    let voters = (1..=4).map(|number| key(number).public_key().replica_id()).collect();
    Genesis { fault_model: FaultModel::Byzantine, voters, ..genesis() }
}

fn start() -> Position {
    Position { service: SERVICE, block: BlockRef::GENESIS, configuration: byzantine_genesis().configuration() }
}

#[test]
fn block_needs_its_link_and_the_certificate_of_a_quorum() {
    let mut position = start();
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

/// Returns a page with the first `count` blocks, from a replica that claims this `base` and `head`.
fn page(count: usize, signers: &[u8], base: u64, head: u64) -> Page {
    let child = |it: &Block| {
        Some(Block::new(
            BlockHeader { height: it.height().next(), parent: it.hash(), ..*it.header() },
            encode_body(&[]),
        ))
    };
    let blocks = std::iter::successors(Some(block(Digest::ZERO, 1)), child).take(count);
    let blocks = blocks.map(|block| (block.clone(), Some(certify(&block, signers)))).collect();
    Page { address: String::new(), blocks, base: Height::new(base), committed: Height::new(head) }
}

/// Describes what follows from these responses. If there are fewer than four, the others never arrive.
fn outcome(pages: impl IntoIterator<Item = Page>) -> String {
    let responses = stream::iter(pages).map(Ok).chain(stream::pending()).take(4);
    match choose(responses, Witnesses::of(&start().configuration), &mut start()).now_or_never() {
        Some(Ok(Next::Blocks(blocks, has_more))) => format!("{} blocks, more: {has_more}", blocks.len()),
        Some(Ok(Next::End)) => "end".to_owned(),
        Some(Ok(Next::Gap)) => "gap".to_owned(),
        Some(Err(_)) => "retry".to_owned(),
        None => "wait".to_owned(),
    }
}

#[test]
fn faulty_replica_neither_forges_nor_stalls_nor_cuts_the_chain() {
    let (full, idle, compacted) = (|| page(3, &[1, 2, 3], 0, 9), || page(0, &[], 0, 0), || page(0, &[], 5, 9));
    let (forged, trickle) = (|| page(4, &[4], 0, 4), || page(1, &[1, 2, 3], 0, 1));
    for faulty in [None, Some(forged()), Some(trickle()), Some(idle()), Some(compacted())] {
        assert_eq!(outcome(faulty.into_iter().chain([full(), full(), full()])), "3 blocks, more: true");
    }
    for faulty in [None, Some(forged()), Some(compacted())] {
        assert_eq!(outcome(faulty.into_iter().chain([idle(), idle(), idle()])), "end");
    }
    assert_eq!(outcome([compacted(), compacted(), compacted(), full()]), "3 blocks, more: true");
    assert_eq!(outcome([compacted(), compacted(), idle(), idle()]), "retry", "the laggards may still get the block");
    assert_eq!(outcome([idle(), compacted(), compacted(), compacted()]), "gap");
}
