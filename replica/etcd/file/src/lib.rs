//! etcd's snapshot files (`docs/reference/etcd.md#snapshot-files`).
//!
//! Such a file is a copy of a member's bbolt database, followed by its SHA-256 digest. [`Export`] writes one from the
//! state of the etcd machine, and [`Reader`] reads one, or a member's database itself.
//!
//! The crate has its own code for bbolt's format. The Rust ports of bbolt (`bbolt-rs`, `nut`) map a file into memory
//! and read it with unsafe code, and they can only write a database through transactions, not as a stream. `jammdb`
//! has another format. `bolt-lite` cannot write, holds the whole file in memory, and verifies no checksum.
//!
//! | Module | Contents |
//! |---|---|
//! | `bolt` | bbolt's pages and trees |
//! | `schema` | The buckets and entries that etcd keeps in them |
//! | `export` | [`Export`] |
//! | `reader` | [`Reader`] |

mod bolt;
mod export;
mod reader;
mod schema;

pub use export::Export;
pub use reader::{Keys, Reader};
pub use schema::Lease;

/// The reason why a file cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The operating system failed to read it.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// It is no bbolt database.
    #[error("it is neither a snapshot of etcd nor a member's database; if it is compressed, unpack it first")]
    Foreign,
    /// Its end is missing.
    #[error("it is truncated: it has {bytes} bytes instead of {expected}")]
    Truncated {
        /// Its size.
        bytes: u64,
        /// The size that its header requires.
        expected: u64,
    },
    /// No etcd could have written it.
    #[error("it is corrupt: {0}")]
    Corrupt(String),
    /// It exceeds a limit.
    #[error("it is too large: {0}")]
    TooLarge(String),
    /// A running member is writing to it.
    #[error("it changed while it was read; stop the member, or use `etcdctl snapshot save`")]
    Changed,
}
