//! The import of another service's state through the log, on which every restore rests
//! (`docs/internals/protocol.md#import`).

use alloc::string::String;
use core::fmt;

use bytes::Bytes;
use thiserror::Error;

use crate::codec::{ByteString, DecodeError, Reader, Writer};
use crate::command::Outcome;
use crate::ids::Digest;

/// The maximum size of a part.
pub const PART_BYTES_MAX: usize = 256 << 10;
/// The maximum number of steps in one admin call.
pub const STEPS_PER_CALL_MAX: usize = 8;
/// The maximum size of each byte string in [`ImportStep::Begin`].
pub(crate) const HEADER_BYTES_MAX: usize = 8 << 10;

/// One command of an import. Repeating a step has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ImportStep<B = Bytes> {
    /// Starts an import into a state that no request has changed.
    Begin {
        /// The digest of the other fields and of all parts. It identifies the import.
        source: Digest,
        /// The number of parts.
        parts: u64,
        /// The name of the state machine that wrote the state.
        machine: B,
        /// The size of the state, as the quota counts it.
        state_bytes: u64,
        /// The counters and the deployment, in the encoding of `lockstep-machine`.
        registers: B,
    },
    /// Adds the next piece of the state.
    Part {
        /// The import.
        source: Digest,
        /// The number of parts before this one.
        index: u64,
        /// The piece, of at most [`PART_BYTES_MAX`] bytes.
        bytes: B,
    },
    /// Checks the digest, and opens the service for requests from the next block on.
    Finish {
        /// The import.
        source: Digest,
    },
}

impl<B: ByteString> ImportStep<B> {
    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        match self {
            ImportStep::Begin { source, parts, machine, state_bytes, registers } => {
                out.u8(1).raw(source.as_bytes()).u64(*parts).bytes(machine).u64(*state_bytes).bytes(registers)
            }
            ImportStep::Part { source, index, bytes } => out.u8(2).raw(source.as_bytes()).u64(*index).bytes(bytes),
            ImportStep::Finish { source } => out.u8(3).raw(source.as_bytes()),
        }
    }

    pub(crate) fn read(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        let bounded = |reader: &mut Reader<B>, bytes_max: usize, what| {
            let bytes = reader.bytes(what)?;
            if bytes.len() <= bytes_max { Ok(bytes) } else { Err(DecodeError::OutOfRange { what }) }
        };
        let tag = reader.u8("import step")?;
        let source = reader.digest("import source")?;
        Ok(match tag {
            1 => ImportStep::Begin {
                source,
                parts: reader.u64("number of parts")?,
                machine: bounded(reader, HEADER_BYTES_MAX, "machine")?,
                state_bytes: reader.u64("state size")?,
                registers: bounded(reader, HEADER_BYTES_MAX, "registers")?,
            },
            2 => ImportStep::Part {
                source,
                index: reader.u64("part index")?,
                bytes: bounded(reader, PART_BYTES_MAX, "part")?,
            },
            3 => ImportStep::Finish { source },
            tag => return Err(DecodeError::UnknownTag { what: "import step", tag }),
        })
    }

    /// Returns the digest that identifies the import.
    pub fn source(&self) -> Digest {
        let (ImportStep::Begin { source, .. } | ImportStep::Part { source, .. } | ImportStep::Finish { source }) = self;
        *source
    }
}

impl fmt::Display for ImportStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ImportStep::Begin { source, parts, .. } => write!(f, "begin import {source} of {parts} parts"),
            ImportStep::Part { source, index, bytes } => write!(f, "import {source} part {index} {}B", bytes.len()),
            ImportStep::Finish { source } => write!(f, "finish import {source}"),
        }
    }
}

/// The progress of an import that has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportProgress {
    /// The import.
    pub source: Digest,
    /// The number of parts that have been imported.
    pub parts_done: u64,
    /// The total number of parts.
    pub parts: u64,
    /// True once the state is complete.
    pub finished: bool,
}

/// Where a service stands with regard to an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ImportState {
    /// No request has changed the state, so an import may begin.
    #[default]
    Possible,
    /// The service has a state of its own, and will never import one.
    RuledOut,
    /// An import has begun, and may have finished.
    Begun(ImportProgress),
}

impl ImportState {
    /// Returns true between the beginning and the end of an import.
    pub fn is_running(self) -> bool {
        matches!(self, ImportState::Begun(progress) if !progress.finished)
    }
}

/// The result of an [`ImportStep`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImportReply {
    /// The step is in effect, and the import continues.
    Accepted {
        /// The number of parts that have been imported.
        parts_done: u64,
    },
    /// The import has finished, with this step or earlier.
    Finished,
    /// The step changed nothing.
    Refused(ImportRefusal),
}

/// The reason why a service refuses an [`ImportStep`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ImportRefusal {
    /// A request has changed the service's state.
    #[error("the service already has data or code; restore into a new service that was started with --await-restore")]
    HasData,
    /// The service runs another state machine than the one that wrote the state.
    #[error("the service runs the state machine {machine:?}, but the state belongs to another one")]
    OtherMachine {
        /// The service's machine.
        machine: String,
    },
    /// Another import has begun.
    #[error("the service has imported or is importing another state; restore into a new service")]
    OtherImport,
    /// The state is larger than the quota.
    #[error(
        "the state has {state_bytes} bytes, but the service's quota is {quota_bytes} bytes; give the replicas more \
         memory and larger volumes, or raise the quota (see `lockstep quota`), then repeat the restore"
    )]
    QuotaExceeded {
        /// The size of the state.
        state_bytes: u64,
        /// The quota.
        quota_bytes: u64,
    },
    /// A voter is low on disk space.
    #[error("a replica is low on disk space; grow the volumes, then repeat the restore")]
    DiskFull,
    /// An earlier step is missing.
    #[error("the import has only {parts_done} parts, and an earlier step is missing")]
    Gap {
        /// The number of parts that have been imported.
        parts_done: u64,
    },
    /// The step does not contain a valid state.
    #[error("the state is malformed; check that this command and the replicas are of the same release")]
    Malformed,
    /// The parts do not have the digest that the import declared.
    #[error("the imported state does not match its digest; delete the service, and restore into a new one")]
    DigestMismatch,
    /// A part of a [checked import](crate::checked_import) is not the one that its manifest names.
    #[error("a part does not belong to the state that the service is importing")]
    ForeignPart,
}

impl ImportReply {
    /// Returns the canonical encoding, which is the reply in the step's outcome.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        match self {
            ImportReply::Accepted { parts_done } => out.u8(1).u64(*parts_done),
            ImportReply::Finished => out.u8(2),
            ImportReply::Refused(ImportRefusal::HasData) => out.u8(3),
            ImportReply::Refused(ImportRefusal::OtherMachine { machine }) => out.u8(4).bytes(machine.as_bytes()),
            ImportReply::Refused(ImportRefusal::OtherImport) => out.u8(5),
            ImportReply::Refused(ImportRefusal::QuotaExceeded { state_bytes, quota_bytes }) => {
                out.u8(6).u64(*state_bytes).u64(*quota_bytes)
            }
            ImportReply::Refused(ImportRefusal::DiskFull) => out.u8(7),
            ImportReply::Refused(ImportRefusal::Gap { parts_done }) => out.u8(8).u64(*parts_done),
            ImportReply::Refused(ImportRefusal::Malformed) => out.u8(9),
            ImportReply::Refused(ImportRefusal::DigestMismatch) => out.u8(10),
            ImportReply::Refused(ImportRefusal::ForeignPart) => out.u8(11),
        };
        out.finish().into()
    }

    /// Decodes the canonical encoding.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let reply = match reader.u8("import reply")? {
            1 => ImportReply::Accepted { parts_done: reader.u64("parts done")? },
            2 => ImportReply::Finished,
            tag => ImportReply::Refused(match tag {
                3 => ImportRefusal::HasData,
                4 => ImportRefusal::OtherMachine { machine: String::from_utf8_lossy(reader.bytes("machine")?).into() },
                5 => ImportRefusal::OtherImport,
                6 => ImportRefusal::QuotaExceeded {
                    state_bytes: reader.u64("state size")?,
                    quota_bytes: reader.u64("quota")?,
                },
                7 => ImportRefusal::DiskFull,
                8 => ImportRefusal::Gap { parts_done: reader.u64("parts done")? },
                9 => ImportRefusal::Malformed,
                10 => ImportRefusal::DigestMismatch,
                11 => ImportRefusal::ForeignPart,
                tag => return Err(DecodeError::UnknownTag { what: "import reply", tag }),
            }),
        };
        reader.finish("import reply")?;
        Ok(reply)
    }

    /// Returns the reply in the outcome of a step, or `None` if the step was not executed. The step that finishes an
    /// import has a snapshot point as its outcome.
    pub fn from_outcome(outcome: &Outcome) -> Option<Self> {
        match outcome {
            Outcome::Replied { reply } => Self::decode(reply).ok(),
            Outcome::SnapshotPoint { .. } => Some(ImportReply::Finished),
            _ => None,
        }
    }
}
