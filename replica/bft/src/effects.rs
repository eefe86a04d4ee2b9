//! What a replica asks its host to do.

use bytes::Bytes;
use lockstep_consensus::RecordSeq;
use lockstep_proof::CertifiedBlock;
use lockstep_types::{Block, BlockRef, Height, Slot};

use crate::Message;

/// The work that has accumulated since the host last took it.
#[derive(Debug, Default)]
#[must_use]
pub struct Effects {
    /// Messages to send at once, each with its recipients. None of them depends on a pending write.
    pub send: Vec<(Vec<Slot>, Message)>,
    /// Records to append to the write-ahead log, in order.
    pub persist: Vec<(RecordSeq, Record)>,
    /// Peers to which the host should send the blocks above a height, in a [`Message::Blocks`].
    pub serve: Vec<(Slot, Height)>,
    /// Messages that were refused, by sender.
    pub faults: Vec<(Slot, Fault)>,
}

/// A record for the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A block that may be decided at the next height.
    Candidate(Block),
    /// Decides a candidate of an earlier record. Only the block's reference and the certificate need to be written.
    Commit(CertifiedBlock),
    /// The chain now starts at this block, because a snapshot of it was installed.
    Base(BlockRef),
    /// State that only this crate reads. The host passes it to [`Recovered::note`](crate::Recovered::note) at startup.
    Note(Bytes),
}

/// The reason why a peer's message was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// The message does not decode.
    Malformed,
    /// A signature is invalid.
    BadSignature,
    /// A ballot was signed by a key that may not sign it.
    WrongSigner,
    /// A certificate has the wrong signers, or is for something else.
    BadCertificate,
    /// A block breaks the rules of the chain.
    InvalidBlock,
    /// A new block has a timestamp or a tick far from the local clocks, or names another builder.
    UnacceptableBlock,
    /// A new block omits a request that is overdue.
    Censorship,
    /// The sender has exceeded its share of a buffer.
    Flood,
}

impl Fault {
    /// All faults.
    pub const ALL: [Fault; 8] = [
        Fault::Malformed,
        Fault::BadSignature,
        Fault::WrongSigner,
        Fault::BadCertificate,
        Fault::InvalidBlock,
        Fault::UnacceptableBlock,
        Fault::Censorship,
        Fault::Flood,
    ];

    /// Returns the stable name for metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Malformed => "malformed",
            Fault::BadSignature => "bad_signature",
            Fault::WrongSigner => "wrong_signer",
            Fault::BadCertificate => "bad_certificate",
            Fault::InvalidBlock => "invalid_block",
            Fault::UnacceptableBlock => "unacceptable_block",
            Fault::Censorship => "censorship",
            Fault::Flood => "flood",
        }
    }

    /// Returns true if only a faulty peer causes this. Clock skew, delays and overload can cause the others.
    pub fn is_misconduct(self) -> bool {
        !matches!(self, Fault::UnacceptableBlock | Fault::Censorship | Fault::Flood)
    }
}
