//! The code of a user's state machine, which travels through the log (`docs/internals/protocol.md#code`).
//!
//! The replica that receives an upload checks the file, compresses it and submits it in chunks. Before it submits an
//! activation, it asks the voters to compile the code. The activation runs the new code's migration as one call, and
//! only if that succeeds does the new code execute the commands that follow. A snapshot follows each activation, so
//! that a restart needs only the active code.

use alloc::format;
use alloc::string::String;
use core::fmt;
use core::ops::RangeInclusive;
use core::str::FromStr;

use thiserror::Error;

use crate::codec::{ByteString, DecodeError, Reader, Writer};
use crate::failure::{Failure, FailureCode};
use crate::ids::Digest;
use crate::limits::PACKED_CODE_BYTES_MAX;

/// Identifies code by the SHA-256 of its uncompressed file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CodeId(pub [u8; 32]);

impl CodeId {
    /// Reads the canonical encoding.
    ///
    /// # Errors
    /// The input is truncated.
    pub fn read<B: ByteString>(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        Ok(CodeId(*reader.digest("code id")?.as_bytes()))
    }
}

/// Displays 64 hexadecimal digits, as `sha256sum` does.
impl fmt::Display for CodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for CodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CodeId({self})")
    }
}

/// The text is not a SHA-256.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("a SHA-256 consists of 64 hexadecimal digits")]
pub struct ParseCodeIdError;

impl FromStr for CodeId {
    type Err = ParseCodeIdError;

    fn from_str(text: &str) -> Result<Self, ParseCodeIdError> {
        let mut id = [0; 32];
        if text.len() != 2 * id.len() {
            return Err(ParseCodeIdError);
        }
        for (index, digit) in text.chars().enumerate() {
            let nibble = digit.to_digit(16).ok_or(ParseCodeIdError)? as u8;
            id[index / 2] = id[index / 2] << 4 | nibble;
        }
        Ok(CodeId(id))
    }
}

/// Describes the packed (compressed) form of some code. Every chunk of an upload repeats it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CodeUpload {
    /// The identity of the code.
    pub id: CodeId,
    /// The digest of the packed bytes. It keeps the chunks of differently compressed uploads apart.
    pub digest: Digest,
    /// The number of packed bytes, from 1 to [`PACKED_CODE_BYTES_MAX`].
    pub size: u32,
}

impl CodeUpload {
    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.raw(&self.id.0).raw(self.digest.as_bytes()).u32(self.size)
    }

    /// Reads the canonical encoding.
    ///
    /// # Errors
    /// The input is truncated, or the size is out of range.
    pub fn read<B: ByteString>(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        let id = CodeId::read(reader)?;
        let digest = reader.digest("code digest")?;
        let size = reader.u32("code size")?;
        match size as usize {
            1..=PACKED_CODE_BYTES_MAX => Ok(CodeUpload { id, digest, size }),
            _ => Err(DecodeError::OutOfRange { what: "code size" }),
        }
    }
}

/// The resources that one call of the code may use. They are part of an activation, so all replicas enforce the same
/// limits at the same heights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CodeLimits {
    /// The steps that one request, query or timer may take.
    pub steps: u64,
    /// The total size of an instance's memories and tables.
    pub memory_bytes: u64,
}

impl CodeLimits {
    /// The valid values of `steps`.
    pub const STEPS: RangeInclusive<u64> = 1_000..=250_000_000;
    /// The valid values of `memory_bytes`.
    pub const MEMORY_BYTES: RangeInclusive<u64> = 1 << 20..=1 << 30;
    /// The steps that a migration may take.
    pub const MIGRATION_STEPS: u64 = 1_000_000_000;
    /// The version of the rules by which steps, depth and memory are counted. Other rules need a new feature level.
    const METERING: u8 = 1;

    /// Returns whether both limits are in range.
    pub fn is_valid(&self) -> bool {
        Self::STEPS.contains(&self.steps) && Self::MEMORY_BYTES.contains(&self.memory_bytes)
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u8(Self::METERING).u64(self.steps).u64(self.memory_bytes)
    }

    /// Reads the canonical encoding.
    ///
    /// # Errors
    /// The input is truncated, has unknown metering rules, or has a limit that is out of range.
    pub fn read<B: ByteString>(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        match reader.u8("metering rules")? {
            Self::METERING => {}
            tag => return Err(DecodeError::UnknownTag { what: "metering rules", tag }),
        }
        let limits = CodeLimits { steps: reader.u64("step limit")?, memory_bytes: reader.u64("memory limit")? };
        if !limits.is_valid() {
            return Err(DecodeError::OutOfRange { what: "code limit" });
        }
        Ok(limits)
    }
}

impl CodeLimits {
    /// The memory that a replica needs without state and clients.
    pub const PROCESS_BYTES: u64 = 32 << 20;
    /// The most native stack that a call can use.
    const CALL_STACK_BYTES: u64 = 128 << 20;

    /// Returns the memory that one call can take with this memory limit. Besides its instance, that is its stack, or a
    /// reply as large as the instance. Code that a compiler has written needs less than half of the stack.
    pub fn call_bytes(memory_bytes: u64) -> u64 {
        memory_bytes + Self::CALL_STACK_BYTES.max(memory_bytes + Self::CALL_STACK_BYTES / 2)
    }

    /// Returns the memory that a replica needs for one call with this memory limit, beside the smallest quota.
    pub fn replica_bytes(memory_bytes: u64) -> u64 {
        ((Self::PROCESS_BYTES + Self::call_bytes(memory_bytes)) * 16).div_ceil(15)
    }

    /// Describes the danger if one call, beside the smallest quota, could exhaust a replica with this much memory. All
    /// replicas execute that call, and execute it again after a restart, so it would stop the service.
    pub fn shortage(&self, replica_bytes: u64) -> Option<String> {
        let needed = Self::replica_bytes(self.memory_bytes);
        if replica_bytes >= needed {
            return None;
        }
        Some(format!(
            "a replica has {} MiB of memory, but needs {} MiB for code that may use {} MiB, or one request could get \
             every replica killed; raise its memory limit, or lower the code's",
            replica_bytes >> 20,
            needed.div_ceil(1 << 20),
            self.memory_bytes.div_ceil(1 << 20),
        ))
    }

    /// Returns the [shortage](Self::shortage), unless the `active` limits are as risky. A service that already runs the
    /// risk must still be able to deploy a fix.
    pub fn new_shortage(&self, active: Option<CodeLimits>, replica_bytes: u64) -> Option<String> {
        let shortage = self.shortage(replica_bytes)?;
        let is_riskier = active.is_none_or(|active| self.memory_bytes > active.memory_bytes);
        if is_riskier { Some(shortage) } else { None }
    }

    /// Returns whether code could fail to start within these limits, because one is below the default or the `active` one.
    pub fn are_tight(&self, active: CodeLimits) -> bool {
        let is_below = |other: CodeLimits| self.steps < other.steps || self.memory_bytes < other.memory_bytes;
        is_below(active) || is_below(CodeLimits::default())
    }
}

impl Default for CodeLimits {
    fn default() -> Self {
        CodeLimits { steps: 10_000_000, memory_bytes: 64 << 20 }
    }
}

/// The code that a service holds. It keeps the active code, its predecessor and one upload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deployment {
    /// The number of successful activations.
    pub version: u64,
    /// The code that executes requests.
    pub active: Option<CodeUpload>,
    /// The limits of the active code.
    pub limits: CodeLimits,
    /// The code that was active before. It can be activated again without an upload.
    pub previous: Option<CodeUpload>,
    /// The most recent upload, until it is activated.
    pub staged: Option<StagedCode>,
    /// The most recent failed migration, until an activation succeeds.
    pub failed: Option<FailedMigration>,
}

impl Deployment {
    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        let Deployment { version, active, limits, previous, staged, failed } = self;
        limits.write(out.u64(*version));
        for upload in [active, previous] {
            out.option(upload.as_ref(), |upload, out| upload.write(out));
        }
        out.option(staged.as_ref(), |staged, out| staged.upload.write(out).u32(staged.received));
        out.option(failed.as_ref(), |failed, out| {
            out.raw(&failed.id.0);
            failed.limits.write(out);
            failed.failure.write(out)
        })
    }

    /// Reads the canonical encoding.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let read_staged = |reader: &mut Reader| {
            let staged = StagedCode { upload: CodeUpload::read(reader)?, received: reader.u32("received code")? };
            if staged.received > staged.upload.size {
                return Err(DecodeError::OutOfRange { what: "received code" });
            }
            Ok(staged)
        };
        let read_failed = |reader: &mut Reader| {
            let id = CodeId::read(reader)?;
            let limits = CodeLimits::read(reader)?;
            Ok(FailedMigration { id, limits, failure: Failure::read(reader)? })
        };
        Ok(Deployment {
            version: reader.u64("code version")?,
            limits: CodeLimits::read(reader)?,
            active: reader.option(CodeUpload::read)?,
            previous: reader.option(CodeUpload::read)?,
            staged: reader.option(read_staged)?,
            failed: reader.option(read_failed)?,
        })
    }

    /// Returns the code with this id, if the service holds all of it.
    pub fn stored(&self, id: CodeId) -> Option<CodeUpload> {
        let staged = self.staged.filter(StagedCode::is_complete).map(|staged| staged.upload);
        [self.active, self.previous, staged].into_iter().flatten().find(|upload| upload.id == id)
    }
}

/// An upload that has not been activated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StagedCode {
    /// The code.
    pub upload: CodeUpload,
    /// The number of packed bytes that have arrived.
    pub received: u32,
}

impl StagedCode {
    /// Returns whether all chunks have arrived.
    pub fn is_complete(&self) -> bool {
        self.received == self.upload.size
    }
}

/// An activation whose migration failed. The code that was active stayed active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedMigration {
    /// The code that was to be activated.
    pub id: CodeId,
    /// The limits with which it ran.
    pub limits: CodeLimits,
    /// The failure, with at most 1 KiB of its detail.
    pub failure: Failure,
}

impl FailedMigration {
    /// The detail of the failure if the code cannot start within its limits. It must never change.
    pub const CANNOT_START: &str = "even an empty query needs more";

    /// Returns the message for a migration that has failed in this way.
    pub fn explain(failure: &Failure) -> String {
        if failure.detail == Self::CANNOT_START && failure.code != FailureCode::Rejected {
            return format!("the code cannot start within its limits, so raise them: {failure}");
        }
        let is_too_large = matches!(failure.code, FailureCode::OutOfSteps | FailureCode::WritesTooLarge);
        let advice = if is_too_large { "; convert a large state with a backfill, which runs in batches" } else { "" };
        format!("the migration failed and was rolled back: {failure}{advice}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_id_parses_what_it_displays() {
        let id = CodeId(core::array::from_fn(|index| index as u8 * 8));
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(id.to_string().to_uppercase().parse(), Ok(id));
        for text in ["", "ab", &"g".repeat(64), &"é".repeat(32), &"+1".repeat(32), &"0".repeat(65)] {
            assert_eq!(text.parse::<CodeId>(), Err(ParseCodeIdError), "{text}");
        }
    }
}
