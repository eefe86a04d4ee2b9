//! The commands that change a store: `create`, `archive` and `prune`.

use lockstep_backup::{ArchiveEvent, Created, Name, Pruned, Retention, format_time};
use serde_json::json;

use super::args::{ArchiveArgs, CreateArgs, PruneArgs};
use super::source::Source;
use super::{Printed, describe, show_progress};
use crate::dev::Signals;
use crate::quota::size;
use crate::text::one_line;
use crate::{CliError, progress};

pub(super) async fn create(args: CreateArgs) -> Result<Printed, CliError> {
    let (source, store) = (Source::new(args.connection)?, args.store.open_or_create()?);
    let created = lockstep_backup::create(&store, &source, args.name, &show_progress()).await?;
    let Created { backup, uploaded_bytes, existed, .. } = created;
    let text = format!(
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
    let mut value = describe(&backup);
    value["uploadedBytes"] = json!(uploaded_bytes);
    Ok((text, value))
}

pub(super) async fn archive(args: ArchiveArgs) -> Result<Printed, CliError> {
    let (source, store) = (Source::new(args.connection)?, args.store.open_or_create()?);
    let (mut signals, spinner) = (Signals::new()?, progress::spinner("archiving"));
    let observe = |event: ArchiveEvent<'_>| {
        let line = match event {
            ArchiveEvent::Started(height) => format!("archiving the blocks above height {height}"),
            ArchiveEvent::BackedUp(backup) => format!("created backup {} at height {}", backup.name, backup.height()),
            ArchiveEvent::Gap(height) => format!(
                "warning: the replicas no longer have the block above height {height}; the archive continues from a \
                 later backup"
            ),
            ArchiveEvent::Retrying(error) => format!("warning: {}; retrying", one_line(error.to_string())),
            ArchiveEvent::Archived(height, time) => {
                return spinner.set_prefix(format!("archived up to height {height} and {}", format_time(time)));
            }
            _ => return,
        };
        spinner.suspend(|| eprintln!("lockstep: {line}"));
    };
    let stop = async { _ = signals.next().await };
    let (genesis, reached) = lockstep_backup::archive(&store, &source, args.interval, &observe, stop).await?;
    let (height, time) = reached.map(|(height, time)| (height.get(), format_time(time))).unzip();
    let text = match height.zip(time.as_ref()) {
        Some((height, time)) => format!("archived service {} up to height {height} and {time}", genesis.service),
        None => "stopped before any block was archived".to_owned(),
    };
    Ok((text, json!({"service": genesis.service.to_string(), "height": height, "time": time})))
}

pub(super) async fn prune(args: PruneArgs) -> Result<Printed, CliError> {
    let (store, mut retention) = (args.store.open()?, Retention::default());
    (retention.keep, retention.keep_for) = (args.keep, args.keep_for);
    retention.name_prefix = args.name_prefix.unwrap_or_default();
    let _spinner = progress::spinner("pruning");
    let Pruned { backups, chunks, segments, .. } =
        lockstep_backup::prune(&store, args.stored_service, &retention).await?;
    let names: Vec<&str> = backups.iter().map(Name::as_str).collect();
    let mut text: String = names.iter().map(|name| format!("removed backup {name}\n")).collect();
    text += &format!("removed backups: {}, chunks: {chunks}, archive segments: {segments}", names.len());
    Ok((text, json!({"removed": names, "removedChunks": chunks, "removedSegments": segments})))
}
