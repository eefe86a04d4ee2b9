//! Fuzzes the encodings of the Byzantine model. The input must be rejected, or decode to a value that encodes to the
//! same bytes. A second encoding of signed data would give it a second digest.
#![no_main]

use std::fmt::Debug;

use bytes::Bytes;
use lockstep_bft::{Message, Proposal, Recovered};
use lockstep_fuzz::{assert_rejected_or_canonical, fuzz_target};
use lockstep_proof::{
    Ballot, Body, Encoding, EpochChange, EventPage, Evidence, Frame, PublicKey, Receipt, Request, Signature,
    SignedBallot, Step,
};
use lockstep_types::codec::Reader;
use lockstep_types::{Block, BlockHeader};

fuzz_target!(|data: &[u8]| {
    check::<Message>(data);
    check::<Receipt>(data);
    check::<EpochChange>(data);
    check::<Evidence>(data);
    check::<EventPage>(data);
    assert_rejected_or_canonical(data, Frame::from_bytes, |frame| frame.as_bytes().to_vec());
    assert_rejected_or_canonical(
        data,
        |bytes| Body::from_bytes(&bytes),
        |body| body.to_bytes_with_level(Body::tick_of(data), Body::level_of(data)).into(),
    );
    assert_rejected_or_canonical(data, Request::decode, |request| request.encode().into());
    // The type of a note is private. This call compares the two encodings itself if debug assertions are enabled.
    let _ = Recovered::default().note(Bytes::copy_from_slice(data));
    if let Some(proposal) = proposal_of(data) {
        check::<Message>(&proposal.encode());
    }
});

fn check<T: Encoding + Debug>(data: &[u8]) {
    assert_rejected_or_canonical(data, T::decode, |value| value.encode().into());
}

/// Turns a header and a body into a proposal with matching digests, which the fuzzer would never guess.
fn proposal_of(data: &[u8]) -> Option<Message> {
    let mut reader = Reader::new(Bytes::copy_from_slice(data));
    let header = BlockHeader::decode(&mut reader).ok()?;
    let block = Block::new(header, reader.raw(reader.remaining(), "body").ok()?);
    let ballot = Ballot::vote(block.height(), 0, Step::Propose, Some(block.hash()));
    let signed = SignedBallot { ballot, signature: Signature { signer: PublicKey([0; 32]), bytes: [0; 64] } };
    Some(Message::Proposal(Box::new(Proposal { signed, block, body: Body::default(), polka: None })))
}
