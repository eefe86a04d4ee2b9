//! Batch metadata: a summary of the replica's durable state that every WAL batch carries.
//!
//! The metadata repeats the latest hard state, the head of the log and the rollback detection state. Compaction can
//! therefore drop old hard state records. The WAL stores the metadata twice, in the batch and in its sync marker, so
//! log recovery can still read it when the last batch is corrupt.

use bytes::Bytes;
use lockstep_consensus::{HardState, Record};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{BlockRef, DecodeError, Digest, Height, View};

use crate::rollback::{self, PeerRecords, Rank, Watermark};

/// The log's own part of the batch metadata. The rollback detection state is encoded along with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct BatchMetadata {
    /// The last block written, or the block of the last base record.
    pub head: Option<BlockRef>,
    /// The highest rank ever written. The head can be lower after a snapshot has replaced the log.
    pub(super) highest: Rank,
    /// The highest view that this replica has voted for.
    pub timeout: Option<View>,
    /// The highest view that this replica has led.
    pub lead: Option<View>,
    /// True if the other voters formed a quorum without this replica. Only then may a corrupt log be truncated.
    pub dispensable: bool,
}

impl BatchMetadata {
    /// The version of the encoding.
    const VERSION: u8 = 4;
    /// The previous version, which has no `dispensable` flag.
    const PREVIOUS_VERSION: u8 = 3;

    /// Updates the metadata for a record that is being written.
    pub fn observe(&mut self, record: &Record) {
        match record {
            Record::Block(block) => self.set_head(block.reference()),
            Record::Base(block) => self.set_head(*block),
            Record::HardState(_) if lockstep_types::planted!("promise-cut-off") => {}
            Record::HardState(HardState::Timeout(view)) => self.timeout = self.timeout.max(Some(*view)),
            Record::HardState(HardState::Lead(view)) => self.lead = self.lead.max(Some(*view)),
        }
    }

    /// Returns the highest round in the hard state or in any written block.
    pub fn round(&self) -> u64 {
        let voted_or_led = self.timeout.max(self.lead).unwrap_or(View::ZERO);
        let (written_view, _) = self.highest;
        voted_or_led.max(written_view).round
    }

    pub fn watermark(&self) -> Watermark {
        Watermark { rank: self.highest, voted: self.timeout.unwrap_or(View::ZERO) }
    }

    /// Returns true if the hard state and the highest rank are at least those of `other`.
    pub fn covers(&self, other: BatchMetadata) -> bool {
        self.highest >= other.highest && self.timeout >= other.timeout && self.lead >= other.lead
    }

    /// Raises the hard state and the highest rank to those of `other`, which is from before a damage.
    pub fn merge(&mut self, other: BatchMetadata) {
        self.dispensable = other.dispensable;
        self.highest = self.highest.max(other.highest);
        self.timeout = self.timeout.max(other.timeout);
        self.lead = self.lead.max(other.lead);
    }

    /// Makes `head` the head of the log.
    pub fn set_head(&mut self, head: BlockRef) {
        self.head = Some(head);
        self.highest = self.highest.max(head.rank());
    }

    pub fn encode(&self, rollback_state: &PeerRecords) -> Bytes {
        const { assert!(FIXED_BYTES + rollback::ENCODED_BYTES_MAX <= lockstep_wal::MAX_METADATA) };
        let mut out = Writer::with_capacity(FIXED_BYTES + rollback::ENCODED_BYTES_MAX);
        let head = self.head.unwrap_or(BlockRef::GENESIS);
        out.u8(Self::VERSION).view(head.view).height(head.height).raw(head.hash.as_bytes());
        rollback::encode_watermark(&mut out, self.watermark());
        out.view(self.lead.unwrap_or(View::ZERO));
        rollback_state.encode(&mut out);
        out.u8(self.dispensable.into());
        Bytes::from(out.finish())
    }

    pub fn decode(bytes: Bytes) -> Result<(Self, PeerRecords), DecodeError> {
        let mut reader = Reader::new(bytes);
        let found = reader.u8("batch metadata version")?;
        if found > Self::VERSION {
            return Err(DecodeError::NewerVersion {
                what: "batch metadata",
                found: found.into(),
                known: Self::VERSION.into(),
            });
        }
        if found != Self::VERSION && found != Self::PREVIOUS_VERSION {
            return Err(DecodeError::UnknownTag { what: "batch metadata version", tag: found });
        }

        let view = reader.view("batch metadata head")?;
        let height = reader.height("batch metadata head")?;
        let hash: Digest = reader.digest("batch metadata head")?;
        let watermark = rollback::decode_watermark(&mut reader)?;
        let lead = reader.view("batch metadata lead view")?;
        // The encoding has zero in the place of a missing head or view.
        let known = |view: View| (view > View::ZERO).then_some(view);
        let mut metadata = BatchMetadata {
            head: (height > Height::ZERO).then_some(BlockRef { view, height, hash }),
            highest: watermark.rank,
            timeout: known(watermark.voted),
            lead: known(lead),
            dispensable: false,
        };
        let rollback_state = PeerRecords::decode(&mut reader)?;
        if found == Self::VERSION {
            metadata.dispensable = reader.u8("batch metadata dispensable flag")? != 0;
        }
        reader.finish("batch metadata")?;
        Ok((metadata, rollback_state))
    }
}

/// The size of the encoded metadata without the rollback detection state.
const FIXED_BYTES: usize = 1 + 12 + 8 + 32 + 32 + 12 + 1;
