//! Turns a state into the steps that import it into a new service (`docs/internals/protocol.md#import`).
//!
//! The contents are a stream of *records*: first the store, and then the system tables that belong to the machine, each
//! in key order. A record is one byte for its store, a key and a value. The stream is cut into parts of equal size,
//! without regard for the records, because one record can be larger than a request.
//!
//! ```text
//! records   | STORE, "a", "1" | STORE, "b", a large value             | SYSTEM, key, value     |
//! parts     | part 0                  | part 1                  | part 2                  | 3  |
//! ```

use std::ops::Bound;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use lockstep_types::checked_import::{self, CheckedStep, Manifest};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::import::PART_BYTES_MAX;
use lockstep_types::{DecodeError, Deployment, Digest, Height, ImportStep, LogTime, ServiceId};

use crate::executor::{Executor, REPLY_BYTES_MAX};
use crate::key_value::{KeyValue, raise_version};
use crate::snapshot::COUNT_MAX;
use crate::store::FrozenStore;
use crate::system::is_exported;

/// The first byte of a record of the machine's store.
pub(crate) const STORE: u8 = 1;
/// The first byte of a record of the system store.
pub(crate) const SYSTEM: u8 = 2;
/// The maximum size of a record. The largest one holds an idempotency key and its reply.
pub(crate) const RECORD_BYTES_MAX: usize = REPLY_BYTES_MAX + 512;

/// The contents of a state, without its service id, height, sessions, members, quota and client keys.
#[derive(Clone, Debug)]
pub struct Export {
    /// The service, height and time of the state. Only the manifest of a checked import names them.
    provenance: (ServiceId, Height, LogTime),
    machine: Arc<str>,
    state_bytes: u64,
    registers: Bytes,
    store: FrozenStore,
    system: FrozenStore,
    part_bytes: usize,
    /// The amount that is added to each version of a key-value store.
    version_offset: u64,
    parts: u64,
    source: Digest,
}

impl Export {
    /// Captures the contents of `state`, and reads them once to compute their digest. It does not copy them.
    pub fn new(state: &Executor) -> Self {
        Self::with_part_bytes(state, PART_BYTES_MAX)
    }

    /// Like [`Export::new`], for a state that clients may have seen the future of. The new service skips the event
    /// numbers and revisions that the original may have used since. It needs feature level 5.
    pub fn renumbered(state: &Executor) -> Self {
        Self::capture(state, PART_BYTES_MAX, true, 0)
    }

    /// Like [`Export::new`], and adds `offset` to the version of every key. Returns `None` unless the machine is
    /// [`KeyValue`].
    pub fn with_raised_versions(state: &Executor, offset: u64) -> Option<Self> {
        let export = Self::capture(state, PART_BYTES_MAX, false, offset);
        if export.machine() == KeyValue::NAME { Some(export) } else { None }
    }

    /// Like [`Export::new`], with smaller parts for tests. The digest depends on their size.
    pub fn with_part_bytes(state: &Executor, part_bytes: usize) -> Self {
        Self::capture(state, part_bytes, false, 0)
    }

    fn capture(state: &Executor, part_bytes: usize, renumbers: bool, version_offset: u64) -> Self {
        let (machine, registers, system) = state.exported(renumbers);
        let state_bytes = state.stats().state_bytes;
        let registers = registers.encode();
        let mut export = Export {
            source: first_digest(machine.as_bytes(), state_bytes, &registers),
            provenance: (state.service(), state.applied(), state.context().log_time),
            parts: 0,
            version_offset,
            part_bytes: part_bytes.clamp(1, PART_BYTES_MAX),
            store: state.store().freeze(),
            machine,
            state_bytes,
            registers,
            system,
        };

        // The first step names the number of parts and their digest, so both take a pass over the contents.
        let mut parts = 0;
        let mut digest = export.source;
        for part in export.contents() {
            parts += 1;
            digest = next_digest(digest, &part);
        }
        export.parts = parts;
        export.source = digest;
        export
    }

    /// Returns the digest of the contents. States with equal contents have equal digests.
    pub fn source(&self) -> Digest {
        self.source
    }

    /// Returns the name of the state machine.
    pub fn machine(&self) -> &str {
        &self.machine
    }

    /// Returns the number of parts. It is 0 for an empty state.
    pub fn part_count(&self) -> u64 {
        self.parts
    }

    /// Returns the first step.
    pub fn begin(&self) -> ImportStep {
        ImportStep::Begin {
            source: self.source,
            parts: self.parts,
            machine: Bytes::copy_from_slice(self.machine.as_bytes()),
            state_bytes: self.state_bytes,
            registers: self.registers.clone(),
        }
    }

    /// Returns the steps that carry the parts, which are encoded lazily.
    pub fn parts(&self) -> impl Iterator<Item = ImportStep> {
        (0..).zip(self.contents()).map(|(index, bytes)| ImportStep::Part { source: self.source, index, bytes })
    }

    /// Returns the last step.
    pub fn finish(&self) -> ImportStep {
        ImportStep::Finish { source: self.source }
    }

    /// Returns all steps in order.
    pub fn steps(&self) -> impl Iterator<Item = ImportStep> {
        [self.begin()].into_iter().chain(self.parts()).chain([self.finish()])
    }

    /// Reads the contents once more, and returns what a checked import of them needs.
    pub fn chain(&self) -> PartChain {
        let digests: Vec<Digest> = self.contents().map(|part| Digest::of(&part)).collect();
        // Each link covers the one after it, so the last comes first.
        let mut links = vec![checked_import::END; digests.len() + 1];
        for (index, digest) in digests.into_iter().enumerate().rev() {
            links[index] = checked_import::link(digest, links[index + 1]);
        }

        let (service, height, time) = self.provenance;
        let manifest = Manifest {
            service,
            height,
            time,
            machine: self.machine.to_string(),
            state_bytes: self.state_bytes,
            registers: self.registers.clone(),
            parts: self.parts,
            first_link: links[0],
        };
        PartChain { manifest, links }
    }

    /// Encodes the records as they are needed, and cuts them into parts.
    fn contents(&self) -> impl Iterator<Item = Bytes> {
        let store = self.store.range(Bound::Unbounded, Bound::Unbounded).map(|entry| (STORE, entry));
        let system = self.system.range(Bound::Unbounded, Bound::Unbounded).filter(|(key, _)| is_exported(key));
        let mut records = store.chain(system.map(|entry| (SYSTEM, entry)));
        // The encoded bytes that are in no part yet.
        let mut buffer = BytesMut::new();
        std::iter::from_fn(move || {
            while buffer.len() < self.part_bytes
                && let Some((kind, (key, value))) = records.next()
            {
                buffer.extend_from_slice(&[kind]);
                for field in [&*key, &**value] {
                    buffer.extend_from_slice(&(field.len() as u32).to_le_bytes());
                    buffer.extend_from_slice(field);
                }
                if kind == STORE && self.version_offset > 0 {
                    let value_start = buffer.len() - value.len();
                    raise_version(&mut buffer[value_start..], self.version_offset);
                }
            }
            if buffer.is_empty() {
                return None;
            }
            let part_bytes = buffer.len().min(self.part_bytes);
            Some(buffer.split_to(part_bytes).freeze())
        })
    }
}

/// The manifest and the links of an [`Export`], for a [checked import](checked_import).
#[derive(Clone, Debug)]
pub struct PartChain {
    manifest: Manifest,
    /// The link of each part, and then the end.
    links: Vec<Digest>,
}

impl PartChain {
    /// Returns what a council approves.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the checked form of a step.
    ///
    /// # Panics
    /// If the step is a part that the export does not have.
    pub fn checked(&self, step: &ImportStep) -> CheckedStep {
        let source = self.manifest.digest();
        match step {
            ImportStep::Begin { .. } => CheckedStep::Begin(self.manifest.clone()),
            ImportStep::Part { index, bytes, .. } => {
                let next_link = self.links[*index as usize + 1];
                CheckedStep::Part { source, index: *index, bytes: bytes.clone(), next_link }
            }
            ImportStep::Finish { .. } => CheckedStep::Finish { source },
        }
    }
}

/// Returns the digest with which the chain over the parts starts.
pub(crate) fn first_digest(machine: &[u8], state_bytes: u64, registers: &[u8]) -> Digest {
    let mut out = Writer::default();
    out.raw(b"lockstep import").bytes(machine).u64(state_bytes).bytes(registers);
    Digest::of(&out.finish())
}

/// Extends that chain by one part.
pub(crate) fn next_digest(previous: Digest, part: &[u8]) -> Digest {
    Digest::of_parts(&[previous.as_bytes(), part])
}

/// The scalar values that an import carries over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedRegisters {
    /// The number of calls to the machine.
    pub executed: u64,
    /// The service clock.
    pub clock: u64,
    /// The number of the last event.
    pub last_event: u64,
    /// The number of the last idempotency key.
    pub last_key: u64,
    /// The code.
    pub deployment: Deployment,
    /// Whether the import ends by skipping numbers. It is encoded only if it is true.
    pub renumbers: bool,
}

impl ExportedRegisters {
    fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.u64(self.executed).u64(self.clock).u64(self.last_event).u64(self.last_key);
        self.deployment.write(&mut out);
        if self.renumbers {
            out.u8(1);
        }
        out.finish().into()
    }

    /// Decodes the registers of an import's first step.
    ///
    /// # Errors
    /// They are malformed, or a counter is too high to continue.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(Bytes::copy_from_slice(bytes));
        let registers = ExportedRegisters {
            executed: reader.u64("executed requests")?,
            clock: reader.u64("service clock")?,
            last_event: reader.u64("last event")?,
            last_key: reader.u64("last idempotency key")?,
            deployment: Deployment::read(&mut reader)?,
            renumbers: reader.remaining() > 0,
        };
        // The flag is encoded only if it is true.
        if registers.renumbers && !reader.flag("renumbering")? {
            return Err(DecodeError::OutOfRange { what: "renumbering" });
        }
        reader.finish("registers")?;

        // The counters continue, and must never reach the limit of a snapshot.
        let counters = [registers.executed, registers.last_event, registers.last_key, registers.deployment.version];
        if registers.clock > COUNT_MAX || counters.iter().any(|counter| *counter > COUNT_MAX / 2) {
            return Err(DecodeError::OutOfRange { what: "counter" });
        }
        Ok(registers)
    }
}
