//! The files that commands read and write. Nothing here contacts a service.

pub mod certificates;
pub mod input;
pub mod keys;
pub mod module;
pub mod new_file;
pub mod resource;
pub mod sources;
pub mod trust;

use std::path::Path;

/// Returns the directory that holds a file, which is `.` for a bare name.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
