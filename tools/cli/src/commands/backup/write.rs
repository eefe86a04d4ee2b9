//! The commands that change a store: `create`, `archive`, `prune` and `delete`.

use std::cell::Cell;

use lockstep_backup::{
    ArchiveEvent, ArchiveOptions, Archived, Catalog, Created, Name, Pruned, Removal, Retention, Store, format_time,
};
use lockstep_types::ServiceId;
use serde_json::json;

use super::args::{ArchiveArgs, CreateArgs, DeleteArgs, PruneArgs};
use super::source::Source;
use super::{Printed, describe, range_lines, select, show_progress, space};
use crate::CliError;
use crate::commands::quota::size;
use crate::output::progress;
use crate::signals::Signals;
use crate::text::one_line;

pub(super) async fn create(args: CreateArgs) -> Result<Printed, CliError> {
    let mut source = Source::new(&args.connection.options, &args.connection.token)?;
    source.trusts_endpoints = args.trust.trust_endpoints;
    let store = args.store.open_or_create()?;
    let created = lockstep_backup::create(&store, &source, args.name, &show_progress()).await?;

    let Created { backup, uploaded_bytes, existed, locked_until, .. } = created;
    let locked_until = locked_until.map(|time| format!("{time:.3}"));
    let mut text = format!(
        "backup {} of service {} {}\nheight {}, time {}, size {}, uploaded {}\ndigest {}",
        backup.name,
        backup.service(),
        if existed { "already exists" } else { "was created" },
        backup.height(),
        format_time(backup.time),
        size(backup.bytes()),
        size(uploaded_bytes),
        backup.digest().to_hex()
    );
    if let Some(time) = &locked_until {
        text += &format!("\nlocked until {time}");
    }
    let mut value = describe(&backup);
    value["lockedUntil"] = json!(locked_until);
    value["uploadedBytes"] = json!(uploaded_bytes);
    value["existed"] = json!(existed);
    value["storeNearlyFull"] = json!(space::check(&store, backup.bytes()));
    Ok((text, value))
}

pub(super) async fn archive(args: ArchiveArgs) -> Result<Printed, CliError> {
    let mut source = Source::new(&args.connection.options, &args.connection.token)?;
    source.trusts_endpoints = args.trust.trust_endpoints;
    let store = args.store.open_or_create()?;
    let mut signals = Signals::new()?;
    let spinner = progress::spinner("archiving");

    let has_warned = Cell::new(false);
    let observe = |event: ArchiveEvent<'_>| {
        let line = match event {
            ArchiveEvent::Started(height) => format!("archiving the blocks above height {height}"),
            ArchiveEvent::BackedUp(backup) => format!("created backup {} at height {}", backup.name, backup.height()),
            ArchiveEvent::Gap(height) => format!(
                "warning: the replicas no longer have the block above height {height}; the archive continues from a \
                 later backup"
            ),
            ArchiveEvent::BaseLost(height) => {
                format!("warning: no backup in the store leads to height {height} any more; starting again")
            }
            ArchiveEvent::ChainGap(height) => format!("warning: the certified chain has a gap above height {height}"),
            ArchiveEvent::Retrying(error) => format!("warning: {}; retrying", one_line(error.to_string())),
            ArchiveEvent::Archived(height, time) => {
                spinner.set_prefix(format!("archived up to height {height} and {}", format_time(time)));
                // Warn once each time that the store becomes nearly full.
                let warning = space::warning(&store, 0);
                let had_warned = has_warned.replace(warning.is_some());
                match warning {
                    Some(warning) if !had_warned => warning,
                    _ => return,
                }
            }
            _ => return,
        };
        spinner.suspend(|| eprintln!("lockstep: {line}"));
    };

    let stop = async { _ = signals.next().await };
    let options =
        ArchiveOptions { interval: args.interval, chain: args.chain, allow_incomplete: args.loss.allow_incomplete };
    let Archived { service, reached, missing, .. } =
        lockstep_backup::archive(&store, &source, options, &observe, stop).await?;

    let (height, time) = reached.map(|(height, time)| (height.get(), format_time(time))).unzip();
    let text = match height.zip(time.as_ref()) {
        Some((height, time)) => format!("archived service {service} up to height {height} and {time}"),
        None => "stopped before any block was archived".to_owned(),
    };
    let value = json!({"service": service.to_string(), "height": height, "time": time});
    args.loss.judge((text, value), missing.as_deref(), "`lockstep backup list` shows what can be restored")
}

pub(super) async fn prune(args: PruneArgs) -> Result<Printed, CliError> {
    let store = args.store.open()?;
    let mut retention = Retention::default();
    retention.keep = args.keep;
    retention.keep_for = args.keep_for;
    retention.name_prefix = args.name_prefix.unwrap_or_default();
    remove(&store, args.stored_service, &Removal::Expired(retention), args.dry_run).await
}

pub(super) async fn delete(args: DeleteArgs) -> Result<Printed, CliError> {
    let store = args.store.open()?;
    let catalogs = Catalog::read_all(&store, args.stored_service).await?;
    let catalog = select(&store, catalogs, args.names.first())?;
    remove(&store, catalog.service, &Removal::Named { names: args.names, force: args.force }, args.dry_run).await
}

async fn remove(store: &Store, service: ServiceId, removal: &Removal, dry_run: bool) -> Result<Printed, CliError> {
    let _spinner = progress::spinner("pruning");
    let pruned = if dry_run {
        lockstep_backup::preview(store, service, removal).await?
    } else {
        lockstep_backup::prune(store, service, removal).await?
    };

    let Pruned { backups, chunks, segments, ranges, versions_kept, .. } = pruned;
    let verb = if dry_run { "would remove" } else { "removed" };
    let names: Vec<&str> = backups.iter().map(Name::as_str).collect();
    let mut text: String = names.iter().map(|name| format!("{verb} backup {name}\n")).collect();
    text += &range_lines(&ranges);
    if versions_kept {
        text +=
            "the bucket keeps removed objects as old versions, which take space until a lifecycle rule expires them\n";
    }
    text += &format!("{verb} backups: {}, chunks: {chunks}, archive segments: {segments}", names.len());
    let mut value = json!({"removed": names, "removedChunks": chunks, "removedSegments": segments, "dryRun": dry_run});
    if !dry_run {
        value["versionsKept"] = json!(versions_kept);
    }
    Ok((text, value))
}
