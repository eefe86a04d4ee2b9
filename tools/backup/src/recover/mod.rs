//! Recovery from a lost quorum: reads the surviving data directories, and never changes them
//! (`docs/operations/recovery.md`).
//!
//! A [`Survivor`] describes one directory and can load its state. [`plan`] ranks the [`VolumeReport`]s, which may also
//! come from other processes as JSON, and explains what a recovery would lose. [`restore`](crate::restore) does the
//! rest.

mod epochs;
mod overlay;
mod plan;
mod report;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use lockstep_engine::salvage::Salvage;
use lockstep_machine::{Executor, STACK_BYTES};
use thiserror::Error;

use crate::machine_of;
pub use epochs::{check_epochs, check_report};
use overlay::Overlay;
pub use plan::{RecoveryPlan, plan};
pub use report::{Inspection, VolumeReport};

/// The reason why a service cannot be recovered.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// A directory cannot be listed.
    #[error("failed to read the directory {}: {source}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// No volume yields a state.
    #[error("no volume is usable; restore a backup instead\n{reasons}")]
    NoUsableVolume {
        /// One line for each volume.
        reasons: String,
    },
    /// The volumes belong to different services.
    #[error("the volumes belong to different services; name only those of one service\n{services}")]
    DifferentServices {
        /// One line for each volume.
        services: String,
    },
    /// The volumes prove different membership changes.
    #[error(
        "{path} contradicts another volume's membership changes; pass --genesis with the old service's credentials"
    )]
    Fork {
        /// One of the volumes.
        path: String,
    },
    /// The chosen volume's state cannot be loaded.
    #[error("failed to load the state of {path}: {reason}; repeat the command without this volume")]
    Load {
        /// The volume.
        path: String,
        /// The cause.
        reason: String,
    },
}

/// A surviving data directory. It is opened without a lock, and only for reading.
pub struct Survivor {
    report: VolumeReport,
    salvage: Option<Salvage<Overlay>>,
}

impl Survivor {
    /// Inspects a single directory. See [`Survivor::open_all`].
    ///
    /// # Errors
    /// As for that function.
    pub fn open(path: &Path) -> Result<Self, RecoverError> {
        Ok(Self::open_all(&[path.to_owned()])?.remove(0))
    }

    /// Inspects directories without loading their states. Each takes the blocks and chunks that it has lost from the
    /// others. If one is unusable, its report says why.
    ///
    /// # Errors
    /// A directory does not exist or cannot be listed.
    pub fn open_all(paths: &[PathBuf]) -> Result<Vec<Self>, RecoverError> {
        let mut disks = Vec::new();
        for path in paths {
            let disk = Overlay::open(path).map_err(|source| RecoverError::Directory { path: path.clone(), source })?;
            disks.push(Arc::new(disk));
        }
        let names = paths.iter().map(|path| path.display().to_string());
        let survivors = names.zip(Salvage::open_all(disks)).map(|(path, opened)| match opened {
            Ok(salvage) => Survivor { report: VolumeReport::of(path, &salvage), salvage: Some(salvage) },
            Err(error) => Survivor { report: VolumeReport::unusable(path, error.to_string()), salvage: None },
        });
        Ok(survivors.collect())
    }

    /// Returns what the directory holds.
    pub fn report(&self) -> &VolumeReport {
        &self.report
    }

    /// Loads the newest snapshot, and executes the whole log above it, including its uncommitted end. This blocks.
    ///
    /// # Errors
    /// The directory is unusable, a file cannot be read, or the machine's code cannot be compiled.
    pub fn load(self) -> Result<Executor, RecoverError> {
        let VolumeReport { path, error, .. } = self.report;
        let failed = |reason: String| RecoverError::Load { path: path.clone(), reason };
        let salvage = self.salvage.ok_or_else(|| failed(error.unwrap_or_default()))?;
        let machine = machine_of(&salvage.genesis).map_err(|error| failed(error.to_string()))?;

        let builder = thread::Builder::new().stack_size(STACK_BYTES);
        let spawned = builder.spawn(move || salvage.replay(machine, Some(&crate::scratch())));
        let replay = spawned.map_err(|error| failed(error.to_string()))?;
        match replay.join() {
            Ok(replayed) => replayed.map_err(|error| failed(error.to_string())),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}
