//! Compatibility tests for the consensus messages and the log notes of format version 4. Two releases exchange the
//! messages during a rolling upgrade, and a release replays the notes of the one before it.

#[allow(dead_code, reason = "these tests use only some of the samples")]
#[path = "../../proof/tests/frozen/samples.rs"]
mod samples;

use lockstep_fixtures::Fixtures;
use lockstep_proof::{Ed25519, Step, verify};
use lockstep_types::{Epoch, Height};
use samples::*;

use crate::journal::{Entry, Note};
use crate::{Message, Proposal, Status};

#[test]
fn v4_messages_decode_and_verify() {
    let frozen = Fixtures::of("v4", "consensus");
    let polka = certificate(&block(), Step::Prevote);
    let propose = |signed, polka| Message::Proposal(Box::new(Proposal { signed, block: block(), body: body(), polka }));
    let status =
        Status { head: HEIGHT, base: Height::new(9), epoch: Epoch::new(3), declines: true, wants_block: false };
    for (name, message) in [
        ("proposal", propose(proposal(None), None)),
        ("repeated-proposal", propose(proposal(Some(1)), Some(polka.clone()))),
        ("ballots", Message::Ballots(vec![vote(Step::Prevote, Some(block().hash())), vote(Step::Precommit, None)])),
        ("polka", Message::Polka(polka)),
        ("frames", Message::Frames { head: HEIGHT, frames: frames() }),
        ("status", Message::Status(status)),
        ("fetch", Message::Fetch(HEIGHT)),
        ("blocks", Message::Blocks(vec![certified_block()])),
        ("epochs", Message::Epochs(vec![epoch_change()])),
        ("evidence", Message::Evidence(Box::new(evidence()))),
        ("statement", Message::Statement(Box::new(statement(1)))),
    ] {
        check(&frozen, name, &message);
        verify(genesis().service, &Ed25519::default(), message).expect("valid signatures");
    }
    frozen.finish();
}

#[test]
fn v4_notes_decode() {
    let frozen = Fixtures::of("v4", "note");
    let entry = |entry| Note::Entry(HEIGHT, 6, entry);
    for (name, note) in [
        ("counted", entry(Entry::Counted(proposal(None)))),
        ("polka", entry(Entry::Polka(certificate(&block(), Step::Prevote)))),
        ("timeout", entry(Entry::Timeout(1, Step::Precommit))),
        ("signed", entry(Entry::Signed(vote(Step::Prevote, None)))),
        ("epoch", Note::Epoch(epoch_change())),
        ("evidence", Note::Evidence(evidence())),
    ] {
        check(&frozen, name, &note);
    }
    frozen.finish();
}

#[test]
fn v7_level_note_decodes() {
    let frozen = Fixtures::of("v7", "level");
    check(&frozen, "note", &Note::Level(lockstep_types::FeatureLevel::CLOCKS));
    frozen.finish();
}

#[test]
fn v8_level_note_decodes() {
    let frozen = Fixtures::of("v8", "level-note");
    check(&frozen, "note", &Note::Level(lockstep_types::FeatureLevel::DEADLINES));
    frozen.finish();
}
