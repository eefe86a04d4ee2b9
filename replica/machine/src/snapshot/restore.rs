//! Restoring an executor from snapshot chunks. The chunks are untrusted input and are fully validated.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::codec::Reader;
use lockstep_types::limits::SESSION_WINDOW;
use lockstep_types::quota::ENTRY_OVERHEAD;
use lockstep_types::{Digest, Failure, Genesis, Height, SessionId, planted};

use super::base::Bases;
use super::chunker::{Boundaries, CHUNK_BYTES_MAX, ChunkSizes, Chunker};
use super::error::{Fault, RestoreError};
use super::known::{KnownBase, Skipping};
use super::{CANCELLED, COUNT_MAX, FAILED, HEAD, Head, Origin, REPLIED, SESSIONS, STORE, SYSTEM, session_name};
use crate::executor::{Executor, REPLY_BYTES_MAX, Scratch, SpillOptions};
use crate::machine::{MachineError, StateMachine, by_name};
use crate::sessions::{Answer, Position, Reply, Session, Sessions};
use crate::store::{Layout, Store, Value, Volume};
use crate::system::{Registers, System};

/// A restore in progress. It takes the chunks of one snapshot in order and does not retain them. After one error, every
/// later call returns the same error.
#[derive(Debug)]
pub struct Restoring {
    machine: Arc<dyn StateMachine>,
    origin: Origin,
    sizes: ChunkSizes,
    chunks: usize,
    error: Option<RestoreError>,
    head: Option<Head>,
    /// The kind of the last chunk, or 0 before the first.
    kind: u8,
    chunker: Chunker,
    sessions: Sessions,
    last_session: SessionId,
    /// The session whose answers are still being read.
    partial: Option<Partial>,
    store: Store,
    system: System,
    /// The number of entries so far in those two.
    keys: u64,
    system_keys: u64,
    last_key: Option<Vec<u8>>,
    /// Where the chunks are. The head decides whether the state reads from them.
    place: Option<Place>,
    scratch: Option<Scratch>,
    /// Set if the chunks become the base of the state.
    bases: Option<Bases>,
    /// Whether the entries are loaded into memory.
    is_resident: bool,
    /// A base whose chunks need not be read, and the place in it once the entries are known to stay in their chunks.
    known_base: Option<KnownBase>,
    skipping: Option<Skipping>,
}

/// The volume that has the chunks, their total size, and the memory from which a state needs them as its base.
#[derive(Debug)]
struct Place {
    volume: Arc<Volume>,
    snapshot_bytes: u64,
    resident_bytes: u64,
    mirror_bytes: u64,
}

#[derive(Debug)]
struct Partial {
    id: SessionId,
    session: Session,
    missing: u32,
}

impl Restoring {
    /// Starts a restore for the service with this genesis.
    ///
    /// # Errors
    /// This release does not have the genesis's state machine.
    pub fn new(genesis: &Genesis) -> Result<Self, MachineError> {
        Ok(Restoring::with_machine(genesis, by_name(&genesis.machine)?, ChunkSizes::default()))
    }

    /// Starts a restore with any state machine, for chunks that were written with these sizes.
    pub fn with_machine(genesis: &Genesis, machine: Arc<dyn StateMachine>, sizes: ChunkSizes) -> Self {
        Restoring {
            system: System::new(Registers::default(), machine.retention()),
            machine,
            origin: Origin::from(genesis),
            sizes,
            chunks: 0,
            error: None,
            head: None,
            kind: 0,
            chunker: Chunker::new(sizes, Boundaries::PerName),
            sessions: Sessions::new(genesis.sessions_max, genesis.reply_bytes_max),
            last_session: SessionId::default(),
            partial: None,
            store: Store::default(),
            keys: 0,
            system_keys: 0,
            last_key: None,
            place: None,
            scratch: None,
            bases: None,
            is_resident: true,
            known_base: None,
            skipping: None,
        }
    }

    /// Leaves the entries in their chunks if they would take more memory than `options` allow. A state that fits and is
    /// large enough gets the chunks as the base of its mirror. They have `snapshot_bytes` in total, and must be on the
    /// volume before the restore finishes.
    #[must_use]
    pub fn spilling(self, volume: &Arc<Volume>, options: &SpillOptions, snapshot_bytes: u64) -> Self {
        let SpillOptions { resident_bytes, mirror_bytes, .. } = *options;
        let place = Place { volume: Arc::clone(volume), snapshot_bytes, resident_bytes, mirror_bytes };
        Restoring { place: Some(place), ..self }
    }

    /// Copies the entries to `scratch` if they do not fit in memory, and lets the executor use it too. The chunks have
    /// `snapshot_bytes` in total.
    #[must_use]
    pub fn with_scratch(self, scratch: &Scratch, snapshot_bytes: u64) -> Self {
        // A tool does not restart.
        let options = SpillOptions { mirror_bytes: u64::MAX, ..scratch.options };
        let restoring = self.spilling(&scratch.volume, &options, snapshot_bytes);
        Restoring { scratch: Some(scratch.clone()), ..restoring }
    }

    /// Lets a restore that is [spilling](Self::spilling) [skip](Self::skip_known) chunks of a base on the same volume.
    #[must_use]
    pub fn knowing(self, base: KnownBase) -> Self {
        Restoring { known_base: Some(base), ..self }
    }

    /// Adds the next chunk without its contents and returns true, if the known base has its index. Call it within
    /// [`try_reading`](crate::try_reading).
    pub fn skip_known(&mut self, digest: Digest, chunk_bytes: u32) -> bool {
        let (Some(skipping), Some(bases)) = (&mut self.skipping, &mut self.bases) else { return false };
        let Some(part) = skipping.part_for(digest) else { return false };
        bases.keep(STORE, &part);
        skipping.on_skipped(chunk_bytes);
        self.chunks += 1;
        true
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// The chunk is not the valid next chunk of a snapshot of this service, or an earlier chunk was rejected.
    pub fn chunk(&mut self, chunk: Bytes) -> Result<(), RestoreError> {
        self.add_chunk(&chunk, None)
    }

    /// Like [`Self::chunk`], for a caller that has verified the chunk's digest.
    ///
    /// # Errors
    /// See there.
    pub fn verified_chunk(&mut self, digest: Digest, chunk: &Bytes) -> Result<(), RestoreError> {
        self.add_chunk(chunk, Some(digest))
    }

    fn add_chunk(&mut self, chunk: &Bytes, digest: Option<Digest>) -> Result<(), RestoreError> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.read_chunk(chunk).map_err(|fault| {
            let error = RestoreError { chunk: self.chunks, fault };
            self.error = Some(error.clone());
            error
        })?;
        if let Some(bases) = &mut self.bases {
            let digest = digest.unwrap_or_else(|| Digest::of(chunk));
            bases.add(digest, chunk);
            if let (Some(skipping), Some(key), STORE) = (&mut self.skipping, &self.last_key, self.kind) {
                skipping.on_read(digest, key);
            }
        }
        self.chunks += 1;
        Ok(())
    }

    /// Returns the restored executor.
    ///
    /// # Errors
    /// Chunks are missing, or one was rejected.
    pub fn finish(mut self) -> Result<Executor, RestoreError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let missing = |what, found, expected| RestoreError {
            chunk: self.chunks,
            fault: Fault::Missing { what, found, expected },
        };
        let head = self.head.ok_or_else(|| missing("heads", 0, 1))?;
        if let (Some(skipping), Some(bases)) = (&self.skipping, &mut self.bases)
            && skipping.skipped_bytes > 0
            && let Some(skipped_keys) = head.keys.checked_sub(self.keys)
        {
            // Only the head knows the number of the keys in the skipped chunks.
            bases.count_kept(skipped_keys as usize, skipping.skipped_bytes);
            self.keys = head.keys;
        }
        let [sessions, keys] = [self.sessions.len() as u64, self.keys];
        if sessions != head.sessions {
            return Err(missing("sessions", sessions, head.sessions));
        }
        if keys != head.keys {
            return Err(missing("keys", keys, head.keys));
        }
        if self.system_keys != head.system_keys {
            return Err(missing("system keys", self.system_keys, head.system_keys));
        }
        match self.bases {
            Some(bases) if self.is_resident => bases.into_mirrors([&mut self.store, &mut self.system.store]),
            Some(bases) => [self.store, self.system.store] = bases.into_stores(),
            None => {}
        }
        let executor = Executor::from_parts(self.machine, head, self.sessions, self.store, self.system);
        Ok(self.scratch.iter().fold(executor, Executor::with_scratch))
    }

    /// Returns the executor of a checkpoint, after the chunks of its head and its sessions. `rest` has what follows
    /// them.
    pub(crate) fn finish_checkpoint(
        mut self,
        rest: &mut Reader,
        layout: Layout,
        volume: &Arc<Volume>,
    ) -> Result<Executor, Fault> {
        let head = self.head.ok_or(Fault::Missing { what: "heads", found: 0, expected: 1 })?;
        let store = Store::read_layout(rest, layout, volume)?;
        self.system.store = Store::read_layout(rest, layout, volume)?;
        self.system.read_sums(rest)?;
        Ok(Executor::from_parts(self.machine, head, self.sessions, store, self.system))
    }

    fn read_chunk(&mut self, chunk: &Bytes) -> Result<(), Fault> {
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(Fault::TooLarge { bytes: chunk.len() });
        }
        let mut reader = Reader::new(chunk.clone());
        let kind = reader.u8("chunk kind")?;
        let head = match (kind, &self.head) {
            (HEAD, None) => {
                let head = Head::decode(reader, &self.origin)?;
                if head.registers.level < self.machine.initial_level() {
                    return Err(Fault::OutOfRange { what: "feature level" });
                }
                self.system.registers = head.registers.clone();
                if planted!("quota-not-restored") {
                    self.system.registers.quota.explicit = None;
                }
                self.choose_form(&head);
                self.head = Some(head);
                self.kind = HEAD;
                return Ok(());
            }
            (SESSIONS | STORE | SYSTEM, Some(head)) if kind >= self.kind => head,
            (kind, _) => return Err(Fault::Kind { kind }),
        };
        let (applied, sessions, keys, system_keys) = (head.applied, head.sessions, head.keys, head.system_keys);
        let boundaries = Boundaries::at(head.registers.level);
        if reader.remaining() == 0 {
            return Err(Fault::Empty);
        }
        // Replay the boundary rule. If this chunk continues a section, its first record must be one that did not fit in
        // the previous chunk. Every other record must fit.
        // The end of a skipped chunk is unknown, so the rule starts again after it.
        let follows_skipped = self.skipping.as_mut().is_some_and(Skipping::stop);
        let mut continues_section = kind == self.kind && !follows_skipped;
        if !continues_section {
            self.chunker = Chunker::new(self.sizes, boundaries);
            self.last_key = None;
        }
        self.kind = kind;
        if kind >= STORE && (self.sessions.len() as u64) < sessions {
            return Err(Fault::Missing { what: "sessions", found: self.sessions.len() as u64, expected: sessions });
        }
        let mut reader = Reader::new(&chunk[1..]);
        while reader.remaining() > 0 {
            let rest = &chunk[chunk.len() - reader.remaining()..];
            let name = match kind {
                SESSIONS => self.session_record(&mut reader, applied, sessions)?.map(Cow::Owned),
                STORE => Some(self.store_entry(&mut reader, rest, keys)?.into()),
                _ => Some(self.system_entry(&mut reader, rest, system_keys)?.into()),
            };
            let bytes = rest.len() - reader.remaining();
            if self.chunker.is_full(bytes) != continues_section {
                return Err(Fault::Cut);
            }
            continues_section = false;
            self.chunker.add(bytes);
            if let Some(name) = name {
                self.chunker.end_entry(&name);
            }
        }
        Ok(())
    }

    /// Decides whether the state is going to be resident, mirrored or spilled.
    fn choose_form(&mut self, head: &Head) {
        let Some(Place { volume, snapshot_bytes, resident_bytes, mirror_bytes }) = self.place.take() else { return };
        let overhead = (head.keys + head.system_keys).saturating_mul(ENTRY_OVERHEAD - Value::RECORD_OVERHEAD);
        let memory_bytes = snapshot_bytes.saturating_add(overhead);
        self.is_resident = memory_bytes <= resident_bytes;
        self.skipping = self.known_base.take().filter(|_| !self.is_resident).map(Skipping::new);
        if !self.is_resident || memory_bytes > mirror_bytes {
            let boundaries = Boundaries::at(head.registers.level);
            self.bases = Some(Bases::new(&volume, boundaries, self.scratch.is_some()));
        }
    }

    /// Reads a session or one of its answers. Returns the session's name once it is complete.
    fn session_record(
        &mut self,
        reader: &mut Reader<&[u8]>,
        applied: Height,
        expected: u64,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let partial = match self.partial.take() {
            Some(mut partial) => {
                partial.session.answers.push_back(answer(reader)?);
                partial.missing -= 1;
                partial
            }
            None if self.sessions.len() as u64 == expected => return Err(Fault::More { what: "sessions", expected }),
            None => {
                let partial = session(reader, applied)?;
                if partial.id <= self.last_session {
                    return Err(Fault::Order { what: "session" });
                }
                self.last_session = partial.id;
                partial
            }
        };
        if partial.missing > 0 {
            self.partial = Some(partial);
            return Ok(None);
        }
        if !self.sessions.restore(partial.id, partial.session) {
            return Err(Fault::Nonce);
        }
        if self.sessions.reply_bytes() > self.origin.reply_bytes_max {
            return Err(Fault::OutOfRange { what: "sum of all cached replies" });
        }
        Ok(Some(session_name(partial.id)))
    }

    /// Reads an entry of the machine's store and returns its key. `rest` is the reader's input.
    fn store_entry<'a>(
        &mut self,
        reader: &mut Reader<&'a [u8]>,
        rest: &[u8],
        expected: u64,
    ) -> Result<&'a [u8], Fault> {
        if self.keys == expected {
            return Err(Fault::More { what: "keys", expected });
        }
        let (key, entry) = self.entry(reader, rest, Store::VALUE_BYTES_MAX)?;
        self.machine.check(key, &entry).map_err(|reason| Fault::Entry { reason })?;
        self.keys += 1;
        if self.is_resident {
            self.store.restore(entry);
        }
        Ok(key)
    }

    /// The same for the system store.
    fn system_entry<'a>(
        &mut self,
        reader: &mut Reader<&'a [u8]>,
        rest: &[u8],
        expected: u64,
    ) -> Result<&'a [u8], Fault> {
        if self.system_keys == expected {
            return Err(Fault::More { what: "system keys", expected });
        }
        let (key, entry) = self.entry(reader, rest, CHUNK_BYTES_MAX)?;
        self.system.admit(key, &entry.to_bytes()).map_err(|reason| Fault::Entry { reason })?;
        self.system_keys += 1;
        if self.is_resident {
            self.system.store.restore(entry);
        }
        Ok(key)
    }

    /// Reads a record, and returns its key and a copy.
    fn entry<'a>(
        &mut self,
        reader: &mut Reader<&'a [u8]>,
        rest: &[u8],
        value_bytes_max: usize,
    ) -> Result<(&'a [u8], Value), Fault> {
        let [key, value] = [reader.bytes("key")?, reader.bytes("value")?];
        if key.len() > Store::KEY_BYTES_MAX {
            return Err(Fault::OutOfRange { what: "key length" });
        }
        if value.len() > value_bytes_max {
            return Err(Fault::OutOfRange { what: "value length" });
        }
        if self.last_key.as_deref().is_some_and(|last| key <= last) {
            return Err(Fault::Order { what: "key" });
        }
        key.clone_into(self.last_key.get_or_insert_default());
        Ok((key, Value::from_record(&rest[..rest.len() - reader.remaining()])))
    }
}

/// Reads the first record of a session. Its answers follow in separate records.
fn session(reader: &mut Reader<&[u8]>, applied: Height) -> Result<Partial, Fault> {
    let id = SessionId { height: reader.height("session height")?, index: reader.u32("session index")? };
    let mut nonce = [0; 16];
    nonce.copy_from_slice(reader.raw(16, "nonce")?);
    let acknowledged = reader.u64("acknowledged sequence")?;
    let last_use = Position { height: reader.height("last use")?, index: reader.u32("last use")? };
    let missing = reader.u32("answer count")?;

    if id.height == Height::ZERO || id.height > applied {
        return Err(Fault::OutOfRange { what: "session height" });
    }
    if u64::from(missing) > SESSION_WINDOW {
        return Err(Fault::OutOfRange { what: "answer count" });
    }
    // An unused session has no answers. A used one has at least one, since a request cannot acknowledge itself.
    let unused = Position { height: Height::ZERO, index: 0 };
    let opened = Position { height: id.height, index: id.index };
    let last_use = match missing {
        0 if last_use == unused => None,
        1.. if last_use > opened && last_use.height <= applied => Some(last_use),
        _ => return Err(Fault::OutOfRange { what: "last use" }),
    };
    if acknowledged > COUNT_MAX || (missing == 0 && acknowledged > 0) {
        return Err(Fault::OutOfRange { what: "acknowledged sequence" });
    }
    let session = Session::new(nonce, acknowledged, last_use);
    Ok(Partial { id, session, missing })
}

fn answer(reader: &mut Reader<&[u8]>) -> Result<Answer, Fault> {
    match reader.u8("answer")? {
        REPLIED => {
            let reply = reader.bytes("reply")?;
            match reply.len() {
                0..=REPLY_BYTES_MAX => Ok(Answer::Replied(Reply::from(reply))),
                _ => Err(Fault::OutOfRange { what: "reply length" }),
            }
        }
        FAILED => match Failure::read(reader)? {
            failure if failure.detail.len() <= REPLY_BYTES_MAX => Ok(Answer::failed(&failure)),
            _ => Err(Fault::OutOfRange { what: "reply length" }),
        },
        CANCELLED => Ok(Answer::Cancelled),
        tag => Err(lockstep_types::DecodeError::UnknownTag { what: "answer", tag }.into()),
    }
}
