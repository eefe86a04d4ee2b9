//! Reads a snapshot file of etcd, or a member's database.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use lockstep_etcd::Accounts;
use lockstep_etcd_file::{Error, Reader};

use super::copy::Draft;
use super::{ImportError, ImportOptions};
use crate::{Numbering, Progress};

/// Checks a file's header, and its digest if it has one. It blocks.
pub(super) fn open(path: &Path, progress: &Progress) -> Result<Reader<File>, Error> {
    let metadata = fs::metadata(path)?;
    // Opening a pipe would wait for a writer.
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file; in a data directory, name member/snap/db").into());
    }
    if metadata.len() == 0 {
        return Err(io::Error::other("it is empty").into());
    }
    Reader::open(File::open(path)?, |done, total| progress.report("checking the file", done, total))
}

/// Reads the newest revision. It blocks.
pub(super) fn read(
    mut file: Reader<File>,
    quota: u64,
    options: ImportOptions,
    progress: &Progress,
) -> Result<Draft, ImportError> {
    let accounts = if options.without_auth { Accounts::default() } else { file.accounts()? };
    let leases = file.leases()?;
    progress.report("reading the history", 0, 0);
    let mut keys = file.keys(quota)?;
    let mut draft = Draft::new(keys.revision(), accounts, quota)?;
    let deletes = keys.take_deletes();
    if options.numbering == Numbering::Keep {
        draft.deletes(deletes)?;
    }
    for lease in leases {
        // As in a restored etcd, a lease without a checkpoint starts again.
        let remaining = if lease.remaining > 0 { lease.remaining } else { lease.ttl };
        draft.lease(lease.id, lease.ttl, remaining)?;
    }
    let total = keys.remaining() as u64;
    while let Some(kv) = keys.read()? {
        draft.key(kv, total, progress)?;
    }
    Ok(draft)
}
