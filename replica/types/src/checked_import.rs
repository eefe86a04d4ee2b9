//! An [import](crate::import) whose parts the service checks on arrival, so that it need not trust their sender.
//!
//! A [council](crate::council) approves only the [`Manifest`]. That names the first link of a hash chain, which runs
//! backward from the last part:
//!
//! ```text
//! manifest.first_link = link(part 0, link 1)
//! link 1              = link(part 1, link 2)
//! link 2              = link(part 2, END)
//! ```
//!
//! Each part comes with the link that follows it. The service compares their hash with the link that it expects, and
//! then expects the new one. It thus keeps one digest, however many parts there are. Any other bytes are refused
//! without an effect, so any client may send the parts, and none can alter or spoil the import.
//!
//! The steps are [control requests](crate::control::Control::Import), because released programs match
//! [`ImportStep`](crate::ImportStep) exhaustively.

use alloc::string::String;

use bytes::Bytes;

use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::{Digest, Height, LogTime, ServiceId};
use crate::import::{HEADER_BYTES_MAX, PART_BYTES_MAX};

/// The link that follows the last part.
pub const END: Digest = Digest::ZERO;

/// Returns the link of the part with the digest `part`, which the link `next` follows.
pub fn link(part: Digest, next: Digest) -> Digest {
    Digest::of_parts(&[b"lockstep import link", part.as_bytes(), next.as_bytes()])
}

/// Names exactly one state. Every field derives from that state, so all who rebuild it get the same manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The service that had the state. The new service cannot check this, nor the height and the time.
    pub service: ServiceId,
    /// The height of the state.
    pub height: Height,
    /// The time of its last block. It is 0 for a service at the base feature level, whose state has no time.
    pub time: LogTime,
    /// The name of the state machine that wrote the state.
    pub machine: String,
    /// The size of the state, as the quota counts it.
    pub state_bytes: u64,
    /// The counters and the deployment, in the encoding of `lockstep-machine`.
    pub registers: Bytes,
    /// The number of parts.
    pub parts: u64,
    /// The link of the first part, or [`END`] if there is none.
    pub first_link: Digest,
}

impl Manifest {
    /// Returns the digest of all fields, and thus of all parts. It identifies the import.
    pub fn digest(&self) -> Digest {
        let encoded = Writer::encode(|out| self.write(out));
        Digest::of_parts(&[b"lockstep import manifest", &encoded])
    }

    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.raw(self.service.as_bytes()).height(self.height).u64(self.time.as_millis());
        out.bytes(self.machine.as_bytes()).u64(self.state_bytes).bytes(&self.registers);
        out.u64(self.parts).raw(self.first_link.as_bytes())
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Manifest {
            service: reader.service("source service")?,
            height: reader.height("source height")?,
            time: reader.log_time("source time")?,
            machine: reader.text(HEADER_BYTES_MAX, "machine")?,
            state_bytes: reader.u64("state size")?,
            registers: read_bounded(reader, HEADER_BYTES_MAX, "registers")?,
            parts: reader.u64("number of parts")?,
            first_link: reader.digest("first link")?,
        })
    }
}

/// One request of a checked import. Repeating a step has no effect.
///
/// The reply is an [`ImportReply`](crate::ImportReply). A refusal is the detail of the failure `Rejected` instead, so
/// that a refused beginning keeps its approval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckedStep {
    /// Starts an import into a state that no request has changed. It is the only step that needs an admin's rights.
    Begin(Manifest),
    /// Adds the next piece of the state.
    Part {
        /// The digest of the manifest.
        source: Digest,
        /// The number of parts before this one.
        index: u64,
        /// The piece, of at most [`PART_BYTES_MAX`] bytes.
        bytes: Bytes,
        /// The link of the next part.
        next_link: Digest,
    },
    /// Opens the service for requests from the next block on.
    Finish {
        /// The digest of the manifest.
        source: Digest,
    },
}

impl CheckedStep {
    /// Returns the digest that identifies the import.
    pub fn source(&self) -> Digest {
        match self {
            CheckedStep::Begin(manifest) => manifest.digest(),
            CheckedStep::Part { source, .. } | CheckedStep::Finish { source } => *source,
        }
    }

    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        match self {
            CheckedStep::Begin(manifest) => manifest.write(out.u8(1)),
            CheckedStep::Part { source, index, bytes, next_link } => {
                out.u8(2).raw(source.as_bytes()).u64(*index).bytes(bytes).raw(next_link.as_bytes())
            }
            CheckedStep::Finish { source } => out.u8(3).raw(source.as_bytes()),
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        match reader.u8("import step")? {
            1 => Manifest::read(reader).map(CheckedStep::Begin),
            2 => Ok(CheckedStep::Part {
                source: reader.digest("import source")?,
                index: reader.u64("part index")?,
                bytes: read_bounded(reader, PART_BYTES_MAX, "part")?,
                next_link: reader.digest("next link")?,
            }),
            3 => Ok(CheckedStep::Finish { source: reader.digest("import source")? }),
            tag => Err(DecodeError::UnknownTag { what: "import step", tag }),
        }
    }
}

fn read_bounded(reader: &mut Reader, bytes_max: usize, what: &'static str) -> Result<Bytes, DecodeError> {
    let bytes = reader.bytes(what)?;
    if bytes.len() <= bytes_max { Ok(bytes) } else { Err(DecodeError::OutOfRange { what }) }
}
