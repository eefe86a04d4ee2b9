//! The commands that read a store, `list` and `verify`, and the choice between the services in a store.

use lockstep_backup::{Catalog, Name, Point, Range, Store, format_time};
use serde_json::{Value, json};

use super::args::{ListArgs, VerifyArgs};
use super::{Printed, describe, show_progress};
use crate::output::has_colours;
use crate::quota::size;
use crate::table::{Cell, render};
use crate::text::one_line;
use crate::{CliError, progress};

pub(super) async fn list(args: ListArgs) -> Result<Printed, CliError> {
    let (store, _spinner) = (args.store.open()?, progress::spinner("reading the store"));
    let catalogs = Catalog::read_all(&store, args.stored_service).await?;
    let (mut backups, mut ranges, mut unreadable) = (Vec::new(), Vec::new(), Vec::new());
    for catalog in &catalogs {
        let service = catalog.service.to_string();
        backups.extend(catalog.backups.iter().map(describe));
        ranges.extend(catalog.ranges().iter().map(|range| describe_range(&service, range)));
        let errors = catalog.unreadable.iter();
        unreadable.extend(
            errors.map(|(name, error)| json!({"name": name.as_str(), "service": service, "error": error.to_string()})),
        );
    }
    let text = match catalogs.is_empty() {
        true => format!("{} has no backups", one_line(store.url())),
        false => catalogs.iter().map(tables).collect::<Vec<_>>().join("\n").trim_end().to_owned(),
    };
    Ok((text, json!({"backups": backups, "ranges": ranges, "unreadable": unreadable})))
}

fn describe_range(service: &str, range: &Range) -> Value {
    json!({
        "service": service,
        "fromHeight": range.first.get(),
        "toHeight": range.last.get(),
        "fromTime": format_time(range.since),
        "toTime": format_time(range.until),
    })
}

/// Formats the backups of one service, and the ranges that the archive adds.
fn tables(catalog: &Catalog) -> String {
    let rows = catalog.backups.iter().map(|backup| {
        let (height, digest) = (backup.height().to_string(), backup.digest().to_string());
        [backup.name.to_string(), height, format_time(backup.time), size(backup.bytes()), digest].map(Cell::from)
    });
    let table = render(["NAME", "HEIGHT", "TIME", "SIZE", "DIGEST"], &rows.collect::<Vec<_>>(), has_colours());
    let mut text = format!("service {}\n{table}", catalog.service);
    for range in catalog.ranges().iter().filter(|range| range.since < range.until) {
        let (since, until) = (format_time(range.since), format_time(range.until));
        text += &format!("recoverable: heights {} to {}, {since} to {until}\n", range.first, range.last);
    }
    if let Some(gap) = gap(catalog) {
        text += &format!("not recoverable: {gap}\n");
    }
    for (_, error) in &catalog.unreadable {
        text += &format!("unreadable: {}\n", one_line(error.to_string()));
    }
    text
}

/// Describes the archived blocks to which no backup leads.
pub(super) fn gap(catalog: &Catalog) -> Option<String> {
    let height = catalog.unreachable_height()?;
    Some(format!("the archive reaches height {height}, but a gap lies between it and the last backup"))
}

pub(super) async fn verify(args: VerifyArgs) -> Result<Printed, CliError> {
    let (store, name) = (args.store.open()?, args.name.as_ref());
    let mut catalogs = Catalog::read_all(&store, args.stored_service).await?;
    // A restored service may reuse the names of the original, but not its digests.
    let has_digest = |catalog: &Catalog| catalog.backups.iter().any(|backup| Some(backup.digest()) == args.expect);
    if catalogs.iter().any(has_digest) {
        catalogs.retain(has_digest);
    }
    let catalog = select(&store, catalogs, name)?;
    if let Some(gap) = gap(&catalog).filter(|_| args.replay) {
        return Err(CliError::Failed(format!("{gap}; take a new backup")));
    }
    let plan = catalog.plan(name, if args.replay { Point::Newest } else { Point::Backup })?;
    let (backup, digest) = (plan.backup(), plan.backup().digest().to_hex());
    if let Some(expected) = args.expect.map(|expected| expected.to_hex()).filter(|expected| *expected != digest) {
        return Err(CliError::Failed(format!("backup {} has the digest {digest}, not {expected}", backup.name)));
    }
    let reached = lockstep_backup::load(&store, &plan, &show_progress()).await?.state.applied();
    let mut text = format!("backup {} of service {} is intact\ndigest {digest}", backup.name, backup.service());
    let mut value = describe(backup);
    if args.replay {
        text += &format!("\nexecuted {} archived blocks, up to height {reached}", reached.above(backup.height()));
        value["replayedHeight"] = json!(reached.get());
    }
    Ok((text, value))
}

/// Returns the only service that has the backup `name`, or any backup.
pub(super) fn select(store: &Store, mut catalogs: Vec<Catalog>, name: Option<&Name>) -> Result<Catalog, CliError> {
    catalogs.retain(|catalog| name.is_none_or(|name| catalog.has(name)));
    let (url, named) = (one_line(store.url()), name.map(|name| format!(" named {name}")).unwrap_or_default());
    if catalogs.len() > 1 {
        let services: Vec<String> = catalogs.iter().map(|catalog| catalog.service.to_string()).collect();
        let services = services.join(", ");
        return Err(CliError::Usage(format!(
            "{url} has backups{named} of several services; pass --service with one of {services}"
        )));
    }
    catalogs
        .pop()
        .ok_or_else(|| CliError::Failed(format!("{url} has no matching backup{named}; see `lockstep backup list`")))
}
