//! The round reservation: a durable upper bound on the rounds in which this replica has voted, led or written blocks.
//!
//! Log recovery needs the replica's latest hard state, which is normally in the metadata of the last batch. If the end
//! of the log is lost together with that metadata, this bound replaces it. The replica restarts as if it had voted to
//! leave every reserved round, so it cannot contradict an earlier vote. It also does not vote until it holds a block
//! from a later round ([`Recovered::set_recovery_target`](lockstep_consensus::Recovered::set_recovery_target)). The
//! leader of that round was elected without it, so the leader's chain contains every block that was committed with its
//! acknowledgement. See `docs/internals/protocol.md#log-recovery`.
//!
//! The bound is kept in the file `rounds`, apart from the log. It is raised in steps of 1,024 rounds, a whole step
//! before it is needed, so elections do not wait for it. The log holds back any batch that the stored bound does not
//! cover.

use std::io;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_types::{DecodeError, Height, View};
use lockstep_wal::Disk;

use super::metadata::BatchMetadata;
use crate::rollback::PeerRecords;
use crate::sealed::{self, Sealed};

/// The name of the file that holds the reservation.
pub const FILE: &str = "rounds";

/// The number of rounds between two writes of the file.
const STEP: u64 = 1 << 10;
/// The delay before a failed write is retried, in microseconds.
const RETRY_DELAY: u64 = 1_000_000;

/// A round reservation, as stored in [`FILE`].
///
/// The compatibility fixtures record its `Debug` output, so the type and its fields keep their names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rounds {
    /// The replica has not entered, voted for or led any view above this round.
    upto: u64,
    /// True if the other voters form a quorum without this replica. See [`BatchMetadata::dispensable`].
    dispensable: bool,
}

impl Rounds {
    /// Returns a reservation that covers `round` with at least one step to spare.
    fn for_round(round: u64, dispensable: bool) -> Self {
        // One step reaches the next multiple above `round`, and the other is the spare one.
        let steps = (round / STEP).saturating_add(2);
        Rounds { upto: steps.saturating_mul(STEP), dispensable }
    }

    /// Loads the reservation. Returns `None` if the file is missing or corrupt; a successful start rewrites it.
    ///
    /// # Errors
    /// Fails on an I/O error or if the file has a newer format.
    pub fn load(disk: &impl Disk) -> io::Result<Option<Self>> {
        let Sealed::Intact(bytes) = sealed::load(disk, FILE)? else { return Ok(None) };
        Self::decode(Bytes::from(bytes)).map(Some).map_err(io::Error::other)
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let found = reader.u16("version")?;
        if found > FORMAT_VERSION {
            return Err(DecodeError::NewerVersion { what: FILE, found, known: FORMAT_VERSION });
        }
        let reservation = Rounds { upto: reader.u64("round")?, dispensable: reader.u8("dispensable flag")? != 0 };
        reader.finish(FILE)?;
        Ok(reservation)
    }

    /// Stores the reservation durably.
    pub(crate) fn store(self, disk: &impl Disk) -> io::Result<()> {
        let mut out = Writer::default();
        out.u16(FORMAT_VERSION).u64(self.upto).u8(self.dispensable.into());
        sealed::overwrite(disk, FILE, out.finish())
    }

    /// Returns a substitute for lost batch metadata. It assumes the highest vote and rank that the reservation allowed.
    pub(super) fn to_metadata(self) -> Bytes {
        let upto = if lockstep_types::planted!("lost-promise-guessed") { 0 } else { self.upto };
        let above = View::before(upto.saturating_add(1));
        let metadata = BatchMetadata {
            highest: (above, Height::ZERO),
            timeout: Some(above),
            dispensable: self.dispensable,
            ..BatchMetadata::default()
        };
        metadata.encode(&PeerRecords::default())
    }
}

/// Keeps the stored reservation ahead of the rounds in use.
#[derive(Debug)]
pub struct RoundReserver {
    /// The highest round in any written or queued record.
    round: u64,
    /// The last reservation known to be durable.
    stored: Rounds,
    /// The reservation being written, if any.
    pending: Option<Rounds>,
    /// True if the last write failed. The disk may then hold either the old or the new reservation.
    write_failed: bool,
    /// The earliest time to retry a failed write.
    retry_at: Moment,
}

impl RoundReserver {
    pub(super) fn new(round: u64) -> Self {
        RoundReserver {
            round,
            stored: Rounds::default(),
            pending: None,
            write_failed: false,
            retry_at: Moment::default(),
        }
    }

    /// Takes the round of a queued record into account.
    pub(super) fn observe(&mut self, round: u64) {
        self.round = self.round.max(round);
    }

    /// Returns true if a batch with this `dispensable` flag may be written. Every reservation that may be on the disk
    /// must remain true: it must cover the round, and it must not call the replica dispensable if the batch does not.
    pub(super) fn allows(&self, dispensable: bool) -> bool {
        let may_be_dispensable =
            self.stored.dispensable || self.write_failed || self.pending.is_some_and(|pending| pending.dispensable);
        let covers_round = self.round <= self.stored.upto;
        let contradicts_batch = may_be_dispensable && !dispensable;
        covers_round && !contradicts_batch
    }

    /// Returns the reservation to store at startup, and treats it as durable.
    pub(super) fn first(&mut self, dispensable: bool) -> Rounds {
        self.stored = Rounds::for_round(self.round, dispensable);
        self.stored
    }

    /// Returns the reservation to write next, or `None` if no write is due.
    pub(super) fn next(&mut self, now: Moment, dispensable: bool) -> Option<Rounds> {
        let reservation = Rounds::for_round(self.round, dispensable);
        let is_stored = reservation == self.stored && !self.write_failed;
        if is_stored || self.pending.is_some() || now < self.retry_at {
            return None;
        }
        self.pending = Some(reservation);
        self.pending
    }

    /// Records the outcome of the write that [`RoundReserver::next`] requested.
    pub(crate) fn done(&mut self, now: Moment, written: bool) {
        let pending = self.pending.take().expect("a reservation write is in progress");
        self.write_failed = !written;
        if written {
            self.stored = pending;
        } else {
            self.retry_at = now.plus(RETRY_DELAY);
        }
    }
}
