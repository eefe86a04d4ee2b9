//! Warns before the volume of a store is full. S3 has no request for the free space of a bucket.

use lockstep_backup::Store;

use crate::commands::quota::size;
use crate::text::one_line;

/// The most space that a store should have free beside that for its next backup. On smaller volumes it is a tenth.
const MARGIN_BYTES_MAX: u64 = 4 << 30;

/// Returns a line for standard error if another backup of `backup_bytes` could leave too little space.
pub(super) fn warning(store: &Store, backup_bytes: u64) -> Option<String> {
    let system = rustix::fs::statvfs(store.directory()?).ok()?;
    let free_bytes = system.f_bavail.saturating_mul(system.f_frsize);
    let total_bytes = system.f_blocks.saturating_mul(system.f_frsize);
    let (free, total) = if is_nearly_full(free_bytes, total_bytes, backup_bytes) {
        (size(free_bytes), size(total_bytes))
    } else if system.f_favail < system.f_files / 10 {
        // An archive of a quiet service has many small files.
        (system.f_favail.to_string(), format!("{} inodes", system.f_files))
    } else {
        return None;
    };
    let url = one_line(store.url());
    Some(format!("warning: the volume of {url} has only {free} of {total} free; enlarge it, or prune the store"))
}

/// Prints the [`warning`], and returns whether there is one.
pub(super) fn check(store: &Store, backup_bytes: u64) -> bool {
    let Some(line) = warning(store, backup_bytes) else { return false };
    eprintln!("lockstep: {line}");
    true
}

fn is_nearly_full(free: u64, total: u64, backup_bytes: u64) -> bool {
    let margin = (total / 10).min(MARGIN_BYTES_MAX);
    // Some network file systems report no size.
    total > 0 && free.saturating_sub(backup_bytes) < margin
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_needs_a_margin_beside_its_next_backup() {
        for (gibibytes, expected) in
            [([3, 20, 1], false), ([3, 20, 2], true), ([5, 999, 0], false), ([3, 999, 0], true), ([0, 0, 1], false)]
        {
            let [free, total, backup] = gibibytes.map(|it: u64| it << 30);
            assert_eq!(is_nearly_full(free, total, backup), expected, "{gibibytes:?}");
        }
    }

    #[test]
    fn warning_names_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().to_str().unwrap(), &|_| None).unwrap();
        assert!(warning(&store, u64::MAX).unwrap().contains(store.url()));
    }
}
