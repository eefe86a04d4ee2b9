//! Rebuilds the state for a restore, and finds a way around damaged objects.
//!
//! Damage shows only when an object is read. The object is then left out, and the restore is planned again: an earlier
//! backup and the archive replace a backup, the segments of a second archiver replace a segment, and another site's
//! directory replaces either.

use crate::{BackupError, Holding, Loaded, Name, Plan, Point, Progress, Store, load};

/// The result of [`Selected::rebuild`](crate::Selected::rebuild).
#[non_exhaustive]
pub struct Rebuilt {
    /// The state.
    pub loaded: Loaded,
    /// The backup from which it was rebuilt.
    pub backup: Name,
    /// The directory that has this backup.
    pub store: Store,
    /// The errors of the damaged objects that were left out.
    pub damaged: Vec<String>,
    /// Why the state is an earlier one than was requested.
    pub missing: Option<String>,
}

/// Loads the state at `point`. With `allow_incomplete`, the nearest earlier state will do.
pub(crate) async fn rebuild(
    mut holdings: Vec<Holding>,
    name: Option<&Name>,
    point: Point,
    allow_incomplete: bool,
    progress: &Progress,
) -> Result<Rebuilt, BackupError> {
    let mut damage: Vec<BackupError> = Vec::new();
    loop {
        // If damage has left nothing to plan with, the first damage is the cause to report.
        let (index, plan, shortfall) =
            nearest(&holdings, name, point).map_err(|error| damage.first().cloned().unwrap_or(error))?;
        let Holding { store, catalog } = &mut holdings[index];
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
                return Ok(Rebuilt { loaded, backup: plan.backup.name, store: store.clone(), damaged, missing });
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

/// Returns the index of the holding that gets nearest to `point`, with its plan and the reason why that falls short.
/// If none has a plan, the error is that of the first.
fn nearest(
    holdings: &[Holding],
    name: Option<&Name>,
    point: Point,
) -> Result<(usize, Plan, Option<String>), BackupError> {
    let mut plans = Vec::new();
    let mut errors = Vec::new();
    for (index, holding) in holdings.iter().enumerate() {
        match holding.catalog.nearest(name, point) {
            Ok((plan, shortfall)) => plans.push((index, plan, shortfall)),
            Err(error) => errors.push(error),
        }
    }
    let best = plans.into_iter().max_by_key(|(_, plan, shortfall)| (shortfall.is_none(), plan.limit.0));
    best.ok_or_else(|| errors.swap_remove(0))
}
