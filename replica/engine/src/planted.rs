//! Planted bugs that need more than one line. They do nothing unless the build sets `--cfg planted`.

use lockstep_types::planted;
use lockstep_wal::Disk;

use crate::snapshot_files::manifest::Manifest;
use crate::snapshot_files::write_file;

/// Writes a manifest before the chunks that it lists.
pub fn manifest_first(disk: &impl Disk, manifest: &Manifest) {
    if planted!("manifest-first") {
        let _ = write_file(disk, &manifest.file(), &manifest.encode());
    }
}
