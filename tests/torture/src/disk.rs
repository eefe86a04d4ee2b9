//! A separate ext4 file system for each replica, which can be filled, made to fail, or lose power.
//!
//! A power cut is emulated by shutting the file system down without a flush. Data that the kernel has not written is
//! lost, and ext4 recovers from its journal at the next mount. The device is a file in memory, so it never loses data
//! that it has reported as written.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lockstep_bench::BenchError;
use rustix::ioctl::{self, Opcode, Setter, opcode};

use crate::command::run;

/// The size of a disk, enough for several segments and snapshots.
const BYTES: u64 = 192 << 20;
/// The number of attempts to unmount a busy file system, and the pause between them.
const UNMOUNT_TRIES: u32 = 50;
const UNMOUNT_PAUSE: Duration = Duration::from_millis(100);
/// `EXT4_IOC_SHUTDOWN`, after which the file system fails all operations.
const SHUT_DOWN: Opcode = opcode::read::<u32>(b'X', 125);
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: shut down without flushing data or the journal.
const NO_FLUSH: u32 = 2;

/// A mounted disk. Dropping it unmounts and deletes it.
pub(crate) struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl Disk {
    /// Creates an empty disk with a unique `name` and mounts it at `mount_point`.
    pub(crate) fn new(name: &str, mount_point: &Path) -> Result<Self, BenchError> {
        let disk = Disk { image: PathBuf::from(format!("/run/{name}.disk")), mount_point: mount_point.to_owned() };
        let failed = |error: std::io::Error| BenchError::Failed(format!("failed to create a disk: {error}"));
        fs::create_dir_all(mount_point).map_err(failed)?;
        File::create(&disk.image).and_then(|image| image.set_len(BYTES)).map_err(failed)?;
        run(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&disk.image))?;
        disk.mount()?;
        Ok(disk)
    }

    /// Fills all free space with a ballast file.
    pub(crate) fn fill(&self) -> std::io::Result<()> {
        let mut ballast = File::create(self.ballast())?;
        // The copy ends with the intended error when the disk is full.
        let _ = std::io::copy(&mut std::io::repeat(1), &mut ballast);
        Ok(())
    }

    /// Removes the ballast file.
    pub(crate) fn empty(&self) -> std::io::Result<()> {
        fs::remove_file(self.ballast())
    }

    fn ballast(&self) -> PathBuf {
        self.mount_point.join("ballast")
    }

    /// Shuts the file system down. Later writes fail, and unwritten data is lost.
    pub(crate) fn fail(&self) -> Result<(), BenchError> {
        let failed = |reason: String| BenchError::Failed(format!("failed to shut down a file system: {reason}"));
        let mount_point = File::open(&self.mount_point).map_err(|error| failed(error.to_string()))?;
        let device = |metadata: std::io::Result<fs::Metadata>| metadata.map(|metadata| metadata.dev()).ok();
        let parent = self.mount_point.parent().map(fs::metadata);
        if device(mount_point.metadata()) == parent.and_then(device) {
            return Err(failed(format!("nothing is mounted at {}", self.mount_point.display())));
        }
        // SAFETY: this ext4 ioctl reads one u32, as its opcode states, and does not write to this process's memory.
        #[allow(unsafe_code, reason = "there is no safe wrapper for this ioctl")]
        let shut_down = unsafe { ioctl::ioctl(mount_point, Setter::<SHUT_DOWN, u32>::new(NO_FLUSH)) };
        shut_down.map_err(|error| failed(error.to_string()))
    }

    /// Remounts the file system after a failure. No replica may be using it.
    pub(crate) fn remount(&self) -> Result<(), BenchError> {
        let mut attempts = 0;
        // A child process that is being spawned briefly holds this process's open files, so retry.
        while let Err(error) = run(Command::new("umount").arg(&self.mount_point)) {
            attempts += 1;
            if attempts == UNMOUNT_TRIES {
                return Err(error);
            }
            std::thread::sleep(UNMOUNT_PAUSE);
        }
        self.mount()
    }

    /// Copies the contents of the disk to a permanent directory.
    pub(crate) fn save(&self, to: &Path) -> Result<(), BenchError> {
        run(Command::new("cp").arg("--archive").arg(self.mount_point.join(".")).arg(to))
    }

    fn mount(&self) -> Result<(), BenchError> {
        // With `discard`, deleting a file frees its memory.
        run(Command::new("mount").args(["-o", "loop,discard"]).arg(&self.image).arg(&self.mount_point))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because the replica may still be exiting. If this fails, the mount disappears with the run's
        // mount namespace.
        let _ = Command::new("umount").arg("--lazy").arg(&self.mount_point).output();
        let _ = fs::remove_file(&self.image);
    }
}
