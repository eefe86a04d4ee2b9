//! Keeps the compiler's output in files, so that a restart does not compile the same code again.
//!
//! The output is native code, which runs outside the sandbox if it is wrong. A file therefore ends with a digest of the
//! output and of everything that makes it valid:
//!
//! - The id of the code.
//! - This executable. A release number would not cover the metering and the compiler's settings of other builds.
//! - The file's own inode and time of creation, so that a copied or unpacked directory cannot bring native code along.
//!
//! Wasmtime itself refuses code that needs features which this processor lacks. The digest has no secret, so it does
//! not stop someone who can write to the directory or supplies the image of its volume.
//!
//! Any failure here costs only a compilation. For that reason, no file is synced or renamed.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::UNIX_EPOCH;

use blake3::{Hash, Hasher};
use lockstep_types::CodeId;

use super::parent::executable;

const PREFIX: &str = "compiled-";
/// A file may take this fraction of the free space. The log and the snapshots need it more.
const FREE_SPACE_DIVISOR: u64 = 32;

/// The directory with the files.
#[derive(Clone, Copy)]
pub(crate) struct Files<'a> {
    pub directory: &'a Path,
    /// Whether other replicas of the service use the directory too.
    pub is_shared: bool,
    /// The codes whose files stay when another one is written.
    pub in_use: [Option<CodeId>; 2],
}

impl Files<'_> {
    /// Returns what [`Self::write`] has stored for this code, unless that exceeds `bytes_max`.
    pub(super) fn read(self, id: CodeId, bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.path(id))?;
        if file.metadata()?.len() > bytes_max {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let mut output = Vec::new();
        file.read_to_end(&mut output)?;
        let stored_digest = output.split_off(output.len().saturating_sub(blake3::OUT_LEN));
        if digest(id, &file, [&output, &[]])? != stored_digest[..] {
            return Err(io::Error::other("the file is from another build, copied or damaged"));
        }
        Ok(output)
    }

    /// Stores the two parts of the compiler's output, and removes the files of the codes that are not in use.
    pub(super) fn write(self, id: CodeId, output: [&[u8]; 2]) -> io::Result<()> {
        // An earlier file of this code goes too, because the new one is created in its place.
        let others_in_use = self.in_use.into_iter().flatten().filter(|used| *used != id);
        let kept: Vec<_> = others_in_use.map(|used| self.path(used)).collect();
        for entry in fs::read_dir(self.directory)? {
            let entry = entry?;
            let is_compiled_code = entry.file_name().to_string_lossy().starts_with(PREFIX);
            if is_compiled_code && !kept.contains(&entry.path()) {
                fs::remove_file(entry.path())?;
            }
        }

        let volume = rustix::fs::statvfs(self.directory)?;
        let free_bytes = volume.f_bavail.saturating_mul(volume.f_frsize);
        let bytes = output.iter().map(|part| part.len() as u64).sum::<u64>();
        if bytes > free_bytes / FREE_SPACE_DIVISOR {
            return Err(io::Error::other("the volume has too little free space"));
        }

        // The digest covers the inode, so the file must exist first.
        let mut file = File::create_new(self.path(id))?;
        let written = digest(id, &file, output).and_then(|digest| {
            file.write_all(output[0])?;
            file.write_all(output[1])?;
            file.write_all(digest.as_bytes())
        });
        if written.is_err() {
            _ = fs::remove_file(self.path(id));
        }
        written
    }

    fn path(self, id: CodeId) -> PathBuf {
        self.directory.join(format!("{PREFIX}{}", Hash::from(id.0)))
    }
}

fn digest(id: CodeId, file: &File, output: [&[u8]; 2]) -> io::Result<Hash> {
    static EXECUTABLE: LazyLock<io::Result<Hash>> =
        LazyLock::new(|| Ok(Hasher::new().update_reader(File::open(executable()?)?)?.finalize()));
    let executable =
        EXECUTABLE.as_ref().map_err(|error| io::Error::other(format!("cannot read this program: {error}")))?;
    let metadata = file.metadata()?;
    // A file system without this time gets no files, because an inode's number alone can be guessed.
    let created = metadata.created()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut hasher = Hasher::new_keyed(executable.as_bytes());
    hasher.update(output[0]).update(output[1]).update(&id.0);
    hasher.update(&metadata.ino().to_le_bytes()).update(&created.as_nanos().to_le_bytes());
    Ok(hasher.finalize())
}
