//! `lockstep backup restore`: rebuilds a state from a store, and imports it into a new service.

use std::time::Duration;

use lockstep_backup::{Catalog, Loaded, Point, Store, format_time};
use lockstep_types::{Genesis, Height, ServiceId};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::args::RestoreArgs;
use super::{Printed, read, show_progress, source};
use crate::options::ServiceOptions;
use crate::survey::Row;
use crate::text::one_line;
use crate::{CliError, recover};

/// The pause between two attempts to find the new service.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(args: RestoreArgs) -> Result<Printed, CliError> {
    let (store, name, options) = (args.store.open()?, args.name.as_ref(), &args.connection.options);
    let mut catalogs = Catalog::read_all(&store, args.stored_service).await?;
    let (rows, genesis) = find_target(options).await?;
    let new = genesis.service;
    let target = recover::target(&ServiceOptions { service_id: Some(new), ..options.clone() }, &args.connection.token)?;
    // By the time of a repeated run, the new service may have its own backups in the store.
    if catalogs.len() > 1 {
        catalogs.retain(|catalog| catalog.service != new);
    }
    let catalog = read::select(&store, catalogs, name)?;
    let point = match (args.to_height, args.to_time, name) {
        (Some(height), ..) => Point::Height(Height::new(height)),
        (_, Some(time), _) => Point::Time(time),
        (.., Some(_)) => Point::Backup,
        _ => newest_or_chosen(&store, &catalog, new, has_begun(options, &rows).await).await?,
    };
    let (plan, source) = (catalog.plan(name, point)?, catalog.service);
    check_target(&plan.backup().genesis, &genesis)?;

    let progress = show_progress();
    let Loaded { state, time, .. } = lockstep_backup::load(&store, &plan, &progress).await?;
    let (height, time) = (state.applied(), format_time(time));
    if point == Point::Newest
        && let Err(error) = store.record_choice(source, new, height).await
    {
        let error = one_line(error.to_string());
        eprintln!("lockstep: warning: {error}; pass --to-height {height} if you have to repeat this restore");
    }
    let report = |done, total| progress.report("importing parts", done, total);
    lockstep_backup::restore(&state, &target, report)
        .await
        .map_err(|error| CliError::Failed(one_line(error.to_string())))?;
    let text = format!("restored service {source} at height {height} ({time}) as service {new}");
    let (service, source) = (new.to_string(), source.to_string());
    Ok((text, json!({"service": service, "sourceService": source, "height": height.get(), "time": time})))
}

/// Waits for the new service, which may still be starting.
async fn find_target(options: &ServiceOptions) -> Result<(Vec<Row>, Genesis), CliError> {
    let began = Instant::now();
    loop {
        match source::find(options).await {
            Err(CliError::Failed(_)) if began.elapsed() < options.timeout => sleep(RETRY_PAUSE).await,
            result => return result,
        }
    }
}

/// Refuses the targets that are known to be wrong before the download.
fn check_target(source: &Genesis, target: &Genesis) -> Result<(), CliError> {
    let cause = if source.service == target.service {
        "the backup is of this service".to_owned()
    } else if source.machine != target.machine {
        format!(
            "it runs the state machine {}, but the backup is of {}",
            one_line(&target.machine),
            one_line(&source.machine)
        )
    } else {
        return Ok(());
    };
    Err(CliError::Failed(format!(
        "cannot restore into service {}: {cause}; create a new, empty service with the same state machine",
        target.service
    )))
}

/// Returns whether a replica reports that an import has begun.
async fn has_begun(options: &ServiceOptions, rows: &[Row]) -> bool {
    for replica in
        rows.iter().filter(|row| row.response.is_ok()).filter_map(|row| options.admin(&row.address, None).ok())
    {
        if replica.status_report().await.is_ok_and(|report| report.restore.is_some_and(|it| !it.source.is_empty())) {
            return true;
        }
    }
    false
}

/// Returns the newest state, unless an earlier run has begun to import another one.
async fn newest_or_chosen(
    store: &Store,
    catalog: &Catalog,
    new: ServiceId,
    has_begun: bool,
) -> Result<Point, CliError> {
    if has_begun && let Some(height) = store.choice(catalog.service, new).await? {
        return Ok(Point::Height(height));
    }
    if let Some(gap) = super::read::gap(catalog) {
        eprintln!("lockstep: warning: {gap}");
    }
    Ok(Point::Newest)
}
