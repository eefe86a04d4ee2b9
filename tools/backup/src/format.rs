//! The layout of a store, and the envelope of its objects.
//!
//! Each service has a folder that is named after its id, with the subfolders below. Chunks are stored as the replicas
//! wrote them, and the chain has the format of an export. Every other object with contents has an envelope: a magic
//! number and the format version, then the body, then the digest of all that. Later formats must keep the envelope, so
//! that a newer object differs from a corrupt one.

use bytes::Bytes;
use lockstep_engine::sealed;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{DecodeError, LogTime};

use crate::BackupError;

/// The record of each complete backup, under its name.
pub(crate) const BACKUPS: &str = "backups";
/// The chunks of all backups, under their digests.
pub(crate) const CHUNKS: &str = "chunks";
/// An empty object for each chunk or segment that was found corrupt. The next backup that needs such a chunk uploads it
/// again.
pub(crate) const DAMAGED: &str = "damaged";
/// The segments of archived blocks.
pub(crate) const ARCHIVE: &str = "archive";
/// The certified blocks of a Byzantine service.
pub(crate) const CHAIN: &str = "chain";
/// The heights that the backups and the archive have reached. The name sorts first, so that a tool which copies a store
/// in order reads these objects before the others.
pub(crate) const HEADS: &str = "_heads";
/// The leases of running backups and prunes.
pub(crate) const LEASES: &str = "leases";
/// The height that each restore of the newest state has chosen, under the id of the new service.
pub(crate) const RESTORES: &str = "restores";
/// An empty object for each service that was restored from this one, under its id.
pub(crate) const SUCCESSORS: &str = "successors";

const MAGIC: &[u8; 8] = b"LSBACKUP";
/// The format of an object that every release can use.
pub(crate) const FIRST_VERSION: u16 = 1;
/// The format of a segment whose Byzantine blocks have ticks. The encoding is the same, but release 0.1.1 would ignore
/// the ticks and compute another state.
pub(crate) const TICKS_VERSION: u16 = 2;
/// The format of a segment with a Byzantine block that names a feature level, which release 0.1.2 would ignore too. A
/// reader of this format refuses the levels that it lacks, so later ones need no new format.
pub(crate) const LEVELS_VERSION: u16 = 3;
/// The newest format of a store's objects.
pub(crate) const VERSION: u16 = LEVELS_VERSION;

/// Returns an object of the first format, with the body that `write` appends.
pub(crate) fn seal(write: impl FnOnce(&mut Writer)) -> Bytes {
    seal_as(FIRST_VERSION, write)
}

/// Like [`seal`], for an object that needs a reader of `version`.
pub(crate) fn seal_as(version: u16, write: impl FnOnce(&mut Writer)) -> Bytes {
    let mut out = Writer::default();
    write(out.raw(MAGIC).u16(version));
    sealed::seal(out.finish()).into()
}

/// Checks the envelope of the object at the location `object`, and decodes its body with `read`.
pub(crate) fn open<T>(
    object: String,
    bytes: Bytes,
    read: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, BackupError> {
    let mut reader = match sealed::open(bytes.into()) {
        Ok(bytes) => Reader::new(Bytes::from(bytes)),
        Err(cause) => return Err(BackupError::Damaged { object, cause: cause.to_owned() }),
    };
    let decode = move || {
        if reader.array("magic number")? != *MAGIC {
            return Err(DecodeError::OutOfRange { what: "magic number" });
        }
        let found = reader.u16("version")?;
        if found > VERSION {
            return Err(DecodeError::NewerVersion { what: "object", found, known: VERSION });
        }
        let value = read(&mut reader)?;
        reader.finish("object").map(|()| value)
    };
    decode().map_err(|error| match error {
        DecodeError::NewerVersion { found, known, .. } => BackupError::Newer { object, found, known },
        error => BackupError::Damaged { object, cause: error.to_string() },
    })
}

/// Returns the time by this machine's clock.
pub(crate) fn now() -> LogTime {
    LogTime::from_millis(u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0))
}

/// Formats a time as RFC 3339 in UTC, with milliseconds.
pub fn format_time(time: LogTime) -> String {
    let time = i64::try_from(time.as_millis()).ok().and_then(|millis| jiff::Timestamp::from_millisecond(millis).ok());
    format!("{:.3}", time.unwrap_or(jiff::Timestamp::MAX))
}
