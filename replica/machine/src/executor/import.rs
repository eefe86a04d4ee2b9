//! Executes the steps of an import (`docs/internals/protocol.md#import`). A step that is refused changes nothing.
//!
//! An import carries the store, the code, events, timers, messages, backfills, stored results, the service clock and
//! the number of calls. It leaves out sessions, members, the quota, client keys, destinations and log time. Its
//! progress is an entry of the system store, so it survives restarts, snapshots and leader changes.
//!
//! The first step evicts all sessions. From then until the end of the last step's block, calls, queries and uploads
//! fail as `busy`, and the service clock stands still. The last step checks the digest of all steps and those of the
//! code, and its block is a snapshot point. Delivery then stays paused until an admin resumes it.
//!
//! A [checked import](lockstep_types::checked_import) differs only in how it proves its parts. Once it has begun, it
//! needs no further approval, so neither the expiry of its proposal nor a later proposal can leave a service half
//! restored.

use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::checked_import::{CheckedStep, Manifest, link};
use lockstep_types::codec::Reader;
use lockstep_types::{
    DecodeError, Deployment, Digest, Failure, FeatureLevel, ImportProgress, ImportRefusal, ImportReply, ImportState,
    ImportStep, LogTime, Outcome, ServiceId,
};

use super::Executor;
use super::run::Run;
use crate::export::{ExportedRegisters, RECORD_BYTES_MAX, STORE, SYSTEM, first_digest, next_digest};
use crate::snapshot::COUNT_MAX;
use crate::store::{FrozenStore, Store};
use crate::system::{ImportField, Registers, System};
use crate::transaction::Transaction;

/// A record of the stream: the first byte, the key and the value.
type Record = (u8, Bytes, Bytes);

/// Returns where a state stands. `executed` is the number of calls to its machine.
pub(super) fn import_state(system: &System, executed: u64) -> ImportState {
    match system.import() {
        Some(progress) => ImportState::Begun(progress),
        None if executed == 0 && system.is_unused() => ImportState::Possible,
        None => ImportState::RuledOut,
    }
}

impl Executor {
    /// Returns where the service stands with regard to an import.
    pub fn import_state(&self) -> ImportState {
        import_state(&self.system, self.counters.executed)
    }

    /// Returns whether the genesis forbids calls, because its council has not begun the restore yet. A council that
    /// replaces the founding one is not bound by that.
    pub(super) fn awaits_restore(&self) -> bool {
        let Some((admin, _)) = &self.origin.byzantine else { return false };
        self.import_state() == ImportState::Possible
            && self.system.council().is_some_and(|council| admin.awaits_restore_by(&council))
    }

    /// Returns the id of the service.
    pub(crate) fn service(&self) -> ServiceId {
        self.origin.service
    }

    /// Returns what an export needs beside the store: the machine's name, the registers and the system store.
    pub(crate) fn exported(&self, renumbers: bool) -> (Arc<str>, ExportedRegisters, FrozenStore) {
        let Registers { clock, last_event, last_key, deployment, .. } = self.system.registers.clone();
        let registers =
            ExportedRegisters { executed: self.counters.executed, clock, last_event, last_key, deployment, renumbers };
        (Arc::clone(&self.origin.machine), registers, self.system.store.freeze())
    }
}

impl Run<'_> {
    /// Executes one step of an import. A step that was already executed succeeds without an effect.
    pub(super) fn import(&mut self, step: &ImportStep<&[u8]>) -> Outcome {
        let result = match (import_state(self.system, self.context.sequence), step) {
            (ImportState::RuledOut, _) => Err(ImportRefusal::HasData),
            (ImportState::Possible, &ImportStep::Begin { source, parts, machine, state_bytes, registers }) => {
                let progress = ImportProgress { source, parts_done: 0, parts, finished: false };
                self.begin(progress, machine, state_bytes, registers)
            }
            (ImportState::Possible, _) => Err(ImportRefusal::Gap { parts_done: 0 }),
            (ImportState::Begun(progress), _) if progress.source != step.source() => Err(ImportRefusal::OtherImport),
            (ImportState::Begun(progress), _) if progress.finished => Ok(()),
            // These steps would go around the checks of the parts.
            (ImportState::Begun(_), _) if self.system.expected_link().is_some() => Err(ImportRefusal::OtherImport),
            (ImportState::Begun(_), ImportStep::Begin { .. }) => Ok(()),
            (ImportState::Begun(progress), ImportStep::Part { index, bytes, .. }) => {
                self.part(progress, *index, bytes, None)
            }
            (ImportState::Begun(progress), ImportStep::Finish { .. }) => match self.finish(progress) {
                // Without a snapshot, every restart and every new member would repeat the import.
                Ok(()) => return Outcome::SnapshotPoint { height: self.context.height },
                refused => refused,
            },
        };

        let reply = match result {
            Ok(()) => self.progress_reply(),
            Err(refusal) => ImportReply::Refused(refusal),
        };
        Outcome::Replied { reply: reply.encode() }
    }

    /// Executes one step of a checked import. Only its beginning has an approval, so the other steps may be hostile.
    pub(super) fn checked_import(&mut self, step: &CheckedStep) -> Outcome {
        let result = match (import_state(self.system, self.context.sequence), step) {
            (ImportState::RuledOut, _) => Err(ImportRefusal::HasData),
            (ImportState::Possible, CheckedStep::Begin(manifest)) => self.begin_checked(manifest),
            (ImportState::Possible, _) => Err(ImportRefusal::Gap { parts_done: 0 }),
            (ImportState::Begun(progress), _) if progress.source != step.source() => Err(ImportRefusal::OtherImport),
            (ImportState::Begun(progress), _) if progress.finished => Ok(()),
            // Only the admin may continue an import whose parts cannot be checked.
            (ImportState::Begun(_), _) if self.system.expected_link().is_none() => Err(ImportRefusal::OtherImport),
            (ImportState::Begun(_), CheckedStep::Begin(_)) => Ok(()),
            (ImportState::Begun(progress), CheckedStep::Part { index, bytes, next_link, .. }) => {
                self.part(progress, *index, bytes, Some(*next_link))
            }
            (ImportState::Begun(progress), CheckedStep::Finish { .. }) => match self.finish(progress) {
                Ok(()) => {
                    // Nothing has checked that this code has its hash, and it would stand in for an approved upload of
                    // that hash.
                    self.system.drop_staged();
                    return Outcome::SnapshotPoint { height: self.context.height };
                }
                refused => refused,
            },
        };

        match result {
            Ok(()) => Outcome::Replied { reply: self.progress_reply().encode() },
            // A reply would count as a success, and so use up the council's approval.
            Err(refusal) => Outcome::Failed { failure: Failure::rejected(ImportReply::Refused(refusal).encode()) },
        }
    }

    /// Returns the reply to a step that is in effect.
    fn progress_reply(&self) -> ImportReply {
        match self.system.import() {
            Some(ImportProgress { finished: false, parts_done, .. }) => ImportReply::Accepted { parts_done },
            _ => ImportReply::Finished,
        }
    }

    fn begin_checked(&mut self, manifest: &Manifest) -> Result<(), ImportRefusal> {
        let progress =
            ImportProgress { source: manifest.digest(), parts_done: 0, parts: manifest.parts, finished: false };
        self.begin(progress, manifest.machine.as_bytes(), manifest.state_bytes, &manifest.registers)?;
        self.system.set_import_field(ImportField::Link, manifest.first_link.as_bytes());
        Ok(())
    }

    /// Starts an import, if this service can hold the state that it announces.
    fn begin(
        &mut self,
        progress: ImportProgress,
        machine: &[u8],
        state_bytes: u64,
        registers: &[u8],
    ) -> Result<(), ImportRefusal> {
        if machine != self.machine_name.as_bytes() {
            return Err(ImportRefusal::OtherMachine { machine: self.machine_name.to_owned() });
        }
        let decoded = ExportedRegisters::decode(registers).map_err(|_| ImportRefusal::Malformed)?;
        let is_too_new = decoded.renumbers && self.system.level() < FeatureLevel::RENUMBERING;
        let has_unusable_code = !self.runs_code && decoded.deployment != Deployment::default();
        if is_too_new || has_unusable_code {
            return Err(ImportRefusal::Malformed);
        }
        self.check_space(state_bytes)?;

        // In the Byzantine model, no leader raises the level.
        self.system.registers.level = self.system.level().max(FeatureLevel::IMPORTS);
        // A snapshot's events are checked against this number. The other registers wait for the end.
        self.system.registers.last_event = decoded.last_event;
        self.system.set_import(progress);
        self.system.set_import_field(ImportField::StateBytes, &state_bytes.to_le_bytes());
        self.system.set_import_field(ImportField::Digest, first_digest(machine, state_bytes, registers).as_bytes());
        self.system.set_import_field(ImportField::Registers, registers);
        self.is_importing = true;
        self.tally.import_began = true;
        Ok(())
    }

    /// Stores the records in the next part of the stream. A record may start in one part and end in a later one.
    /// The parts of a checked import come with `next_link`.
    fn part(
        &mut self,
        progress: ImportProgress,
        index: u64,
        part: &[u8],
        next_link: Option<Digest>,
    ) -> Result<(), ImportRefusal> {
        if index < progress.parts_done {
            return Ok(());
        }
        if index >= progress.parts {
            return Err(ImportRefusal::Malformed);
        }
        if index > progress.parts_done {
            return Err(ImportRefusal::Gap { parts_done: progress.parts_done });
        }
        if let Some(next_link) = next_link
            && self.system.expected_link() != Some(link(Digest::of(part), next_link))
        {
            return Err(ImportRefusal::ForeignPart);
        }
        // The quota may have become known or lower since the beginning.
        self.check_space(self.declared_bytes())?;

        let stream = Bytes::from([&self.system.import_field(ImportField::Partial), part].concat());
        let (records, partial) = split_records(stream);
        let is_too_large = partial.len() >= RECORD_BYTES_MAX || self.state_bytes() > self.declared_bytes();
        if is_too_large || !self.accepts(&records) {
            return Err(ImportRefusal::Malformed);
        }

        for (kind, key, value) in &records {
            match *kind {
                STORE => self.transaction.store_mut().put(key, value),
                _ => self.system.import_entry(key, value),
            }
        }
        self.transaction.commit();

        if let Some((kind, key, _)) = records.last() {
            self.system.set_import_field(ImportField::LastKey, &[&[*kind], &key[..]].concat());
        }
        self.system.set_import_field(ImportField::Partial, &partial);
        match next_link {
            Some(next_link) => self.system.set_import_field(ImportField::Link, next_link.as_bytes()),
            None => {
                self.system.set_import_field(ImportField::Digest, next_digest(self.digest_so_far(), part).as_bytes())
            }
        }
        self.system.set_import(ImportProgress { parts_done: index + 1, ..progress });
        Ok(())
    }

    /// Returns whether a snapshot could hold these records. They must ascend, so that no key is counted twice.
    fn accepts(&self, records: &[Record]) -> bool {
        let last_key = self.system.import_field(ImportField::LastKey);
        let mut previous = last_key.split_first().map(|(kind, key)| (*kind, key));
        for (kind, key, value) in records {
            let current = (*kind, &key[..]);
            let ascends = previous.is_none_or(|previous| previous < current);
            previous = Some(current);

            // A record has its first byte, and four bytes for each of the two lengths.
            let record_bytes = 9 + key.len() + value.len();
            let fits = key.len() <= Store::KEY_BYTES_MAX && record_bytes <= RECORD_BYTES_MAX;
            let is_valid = match *kind {
                STORE if self.machine.level_of(key) > self.system.level() => false,
                STORE => value.len() <= Store::VALUE_BYTES_MAX && self.machine.check(key, value).is_ok(),
                SYSTEM => self.system.accepts_entry(key, value),
                _ => false,
            };
            if !(ascends && fits && is_valid) {
                return false;
            }
        }
        true
    }

    /// Checks that the whole state has arrived, and lets the imported registers take effect.
    fn finish(&mut self, progress: ImportProgress) -> Result<(), ImportRefusal> {
        if progress.parts_done < progress.parts {
            return Err(ImportRefusal::Gap { parts_done: progress.parts_done });
        }
        let are_parts_checked = self.system.expected_link().is_some();
        if !are_parts_checked && self.digest_so_far() != progress.source {
            return Err(ImportRefusal::DigestMismatch);
        }
        let is_whole =
            self.system.import_field(ImportField::Partial).is_empty() && self.state_bytes() == self.declared_bytes();
        let encoded = self.system.import_field(ImportField::Registers);
        let imported = ExportedRegisters::decode(&encoded).map_err(|_| ImportRefusal::Malformed)?;
        if !is_whole || !self.system.has_code_of(&imported.deployment) {
            return Err(ImportRefusal::Malformed);
        }

        let ExportedRegisters { executed, clock, last_key, deployment, renumbers, last_event: _ } = imported;
        if renumbers {
            self.skip_numbers(clock)?;
        }
        self.context.sequence = executed;
        let registers = &mut self.system.registers;
        registers.clock = clock;
        registers.last_key = last_key;
        registers.deployment = deployment;
        self.system.count_imported_holdings();
        self.system.set_import(ImportProgress { finished: true, ..progress });
        Ok(())
    }

    /// Moves the event numbers and those of the machine past all that an earlier service may have assigned.
    fn skip_numbers(&mut self, clock: u64) -> Result<(), ImportRefusal> {
        let time = self.context.log_time;
        let skip = |newest| number_after_restore(newest, time);
        // A timer that the machine sets counts from the imported clock.
        let own_clock = std::mem::replace(&mut self.system.registers.clock, clock);
        self.transaction.begin(Transaction::WRITE_BYTES_MAX);
        let skipped = self.machine.skip_numbers(&skip, &mut self.transaction);
        let committed = skipped.and_then(|()| self.system.commit(self.transaction.effects(), time));
        if committed.is_err() {
            self.transaction.roll_back();
            self.system.registers.clock = own_clock;
            return Err(ImportRefusal::Malformed);
        }
        self.transaction.commit();
        if self.runs_code {
            self.system.registers.last_event = skip(self.system.registers.last_event);
        }
        Ok(())
    }

    fn check_space(&self, state_bytes: u64) -> Result<(), ImportRefusal> {
        let quota = &self.system.registers.quota;
        match quota.bytes() {
            Some(quota_bytes) if state_bytes > quota_bytes => {
                Err(ImportRefusal::QuotaExceeded { state_bytes, quota_bytes })
            }
            _ if quota.is_disk_low() => Err(ImportRefusal::DiskFull),
            _ => Ok(()),
        }
    }

    /// Returns the size of the state that the first step has announced.
    fn declared_bytes(&self) -> u64 {
        Reader::new(self.system.import_field(ImportField::StateBytes)).u64("state size").unwrap_or_default()
    }

    fn digest_so_far(&self) -> Digest {
        Reader::new(self.system.import_field(ImportField::Digest)).digest("digest").unwrap_or(Digest::ZERO)
    }
}

/// Returns the number at which a service continues if it is restored at `time` from a state whose newest is `newest`.
///
/// A fixed distance would not do, because two restores of one backup would then assign the same numbers. The result
/// grows by 100,000 a second, which is more than a service sustains. It has at most 14 digits until the year 2057, so
/// clients that hold it in a floating-point number print it exactly.
fn number_after_restore(newest: u64, time: LogTime) -> u64 {
    const START_OF_2026_MS: u64 = 1_767_225_600_000;
    const DISTANCE_MIN: u64 = 1_000_000_000;
    let elapsed_ms = time.as_millis().saturating_sub(START_OF_2026_MS);
    let by_time = elapsed_ms.saturating_mul(100).saturating_add(DISTANCE_MIN);
    // The state is ahead if a clock was wrong, or if its numbers come from another system.
    let number = if by_time > newest { by_time } else { newest.saturating_add(by_time) };
    number.min(COUNT_MAX / 2).max(newest)
}

/// Returns the complete records at the start of `stream`, and the rest.
fn split_records(stream: Bytes) -> (Vec<Record>, Bytes) {
    let read = |reader: &mut Reader| -> Result<Record, DecodeError> {
        Ok((reader.u8("record")?, reader.bytes("key")?, reader.bytes("value")?))
    };
    let mut records = Vec::new();
    let mut reader = Reader::new(stream.clone());
    // The reader may consume a part of the incomplete record, so its final position is of no use.
    let mut complete_bytes = 0;
    while let Ok(record) = read(&mut reader) {
        records.push(record);
        complete_bytes = stream.len() - reader.remaining();
    }
    (records, stream.slice(complete_bytes..))
}
