//! Rebuilds the state for a restore, and finds a way around damaged objects.
//!
//! Damage shows only when an object is read. The object is then left out, and the restore is planned again: an earlier
//! backup and the archive replace a backup, and the segments of a second archiver replace a segment.

use crate::{BackupError, Catalog, Loaded, Name, Point, Progress, Store, load};

/// The result of [`rebuild`].
#[non_exhaustive]
pub struct Rebuilt {
    /// The state.
    pub loaded: Loaded,
    /// The backup from which it was rebuilt.
    pub backup: Name,
    /// The errors of the damaged objects that were left out.
    pub damaged: Vec<String>,
    /// Why the state is an earlier one than was requested.
    pub missing: Option<String>,
}

/// Loads the state at `point`. With `allow_incomplete`, the nearest earlier state will do.
///
/// # Errors
/// As for [`Catalog::plan`] and [`load`]. Damage is an error only if there is no way around it.
pub async fn rebuild(
    store: &Store,
    mut catalog: Catalog,
    name: Option<&Name>,
    point: Point,
    allow_incomplete: bool,
    progress: &Progress,
) -> Result<Rebuilt, BackupError> {
    let mut damage: Vec<BackupError> = Vec::new();
    loop {
        // If damage has left nothing to plan with, the first damage is the cause to report.
        let (plan, shortfall) =
            catalog.nearest(name, point).map_err(|error| damage.first().cloned().unwrap_or(error))?;
        let missing = match (shortfall, damage.last()) {
            (Some(cause), Some(error)) => Some(format!("{error}; {cause}")),
            (shortfall, _) => shortfall,
        };
        if !allow_incomplete && let Some(cause) = missing {
            return Err(BackupError::Incomplete { cause, reachable: plan.limit.0 });
        }

        let error = match load(store, &plan, progress).await {
            Ok(loaded) => {
                let damaged = damage.iter().map(ToString::to_string).collect();
                return Ok(Rebuilt { loaded, backup: plan.backup.name, damaged, missing });
            }
            Err(error) => error,
        };

        // Leave out the segment that the error names. Any other damage lies in the backup.
        let BackupError::Damaged { object, .. } = &error else { return Err(error) };
        match plan.segments.iter().find(|segment| object.ends_with(&format!("/{segment}"))) {
            Some(damaged) => catalog.segments.retain(|segment| segment != damaged),
            None => catalog.backups.retain(|backup| backup.name != plan.backup.name),
        }
        damage.push(error);
    }
}
