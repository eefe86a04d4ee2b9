//! The commands that read a store, `list` and `verify`.

use std::ops::RangeInclusive;

use lockstep_backup::chain::StoredChain;
use lockstep_backup::{Backup, Catalog, Holdings, Point, format_time};
use lockstep_types::Height;
use serde_json::{Value, json};

use super::args::{ListArgs, VerifyArgs};
use super::{Printed, describe, describe_range, range_lines, select, show_progress, space, with_advice};
use crate::CliError;
use crate::commands::quota::size;
use crate::output::completeness::with_completeness;
use crate::output::table::{Cell, render};
use crate::output::{has_colours, progress};
use crate::text::one_line;

pub(super) async fn list(args: ListArgs) -> Result<Printed, CliError> {
    let store = args.store.open()?;
    let spinner = progress::spinner("reading the store");
    let mut directories = Vec::new();
    let catalogs = match args.stored_service {
        // The operator lists one service every few minutes, and has no use for the directories.
        Some(service) => Catalog::read_all(&store, Some(service)).await?,
        None => {
            let holdings = Holdings::read(&store, None).await?;
            directories.extend(holdings.directories().iter().map(|directory| directory.url().to_owned()));
            holdings.root_catalogs()
        }
    };
    let mut listings = Vec::new();
    for all in catalogs {
        let intact = all.clone().intact(&store).await?;
        let chain = StoredChain::list(&store, all.service).await?.ranges();
        listings.push(Listing { all, intact, chain });
    }
    drop(spinner);

    let mut text = if listings.is_empty() {
        format!("{} has no backups", one_line(store.url()))
    } else {
        listings.iter().map(Listing::text).collect::<Vec<_>>().join("\n").trim_end().to_owned()
    };
    if !directories.is_empty() {
        text += &format!("\nmore backups, which a restore also finds, are in {}", one_line(directories.join(", ")));
    }
    // The largest of the services' newest backups serves as an estimate of the next one.
    let next_backup_bytes = listings.iter().filter_map(|listing| listing.all.backups.last()).map(Backup::bytes).max();
    let of_all_services = |part: fn(&Listing) -> Vec<Value>| listings.iter().flat_map(part).collect::<Vec<_>>();
    let value = json!({
        "backups": of_all_services(Listing::backups),
        "ranges": of_all_services(Listing::ranges),
        "gaps": of_all_services(Listing::gaps),
        "chain": of_all_services(Listing::chain_ranges),
        "unreadable": of_all_services(Listing::unreadable),
        "archives": listings.iter().map(Listing::archive).collect::<Vec<_>>(),
        "directories": directories,
        "storeNearlyFull": space::check(&store, next_backup_bytes.unwrap_or(0)),
    });
    Ok((text, value))
}

/// What a store has of one service.
struct Listing {
    all: Catalog,
    /// The same without what is known to be damaged.
    intact: Catalog,
    /// The heights that the stored certified chain covers.
    chain: Vec<RangeInclusive<Height>>,
}

impl Listing {
    fn backups(&self) -> Vec<Value> {
        self.all.backups.iter().map(|backup| self.backup(backup)).collect()
    }

    fn ranges(&self) -> Vec<Value> {
        self.intact.ranges().iter().map(|range| describe_range(self.all.service, range)).collect()
    }

    fn gaps(&self) -> Vec<Value> {
        self.intact.gaps().iter().map(|gap| self.heights(&(gap.first..=gap.last))).collect()
    }

    fn chain_ranges(&self) -> Vec<Value> {
        self.chain.iter().map(|heights| self.heights(heights)).collect()
    }

    fn backup(&self, backup: &Backup) -> Value {
        let mut value = describe(backup);
        value["damaged"] = json!(!self.intact.has(&backup.name));
        value
    }

    fn heights(&self, heights: &RangeInclusive<Height>) -> Value {
        let first = heights.start().get();
        let last = heights.end().get();
        json!({"service": self.all.service.to_string(), "fromHeight": first, "toHeight": last})
    }

    fn unreadable(&self) -> Vec<Value> {
        let service = self.all.service.to_string();
        self.all
            .unreadable
            .iter()
            .map(|(name, error)| json!({"name": name.as_str(), "service": service, "error": error.to_string()}))
            .collect()
    }

    /// Returns a summary, which survives when a report shortens the lists.
    fn archive(&self) -> Value {
        // The last range of the chain counts only if it reaches the end of the archive.
        let current = self.chain.last().filter(|heights| Some(*heights.end()) >= self.all.archived_height());
        json!({
            "service": self.all.service.to_string(),
            "archivedUntil": self.intact.archived_until().map(format_time),
            "newestBackupHeight": self.intact.backups.iter().map(|backup| backup.height().get()).max(),
            "chainFromHeight": current.map(|heights| heights.start().get()),
        })
    }

    fn text(&self) -> String {
        let rows = self.all.backups.iter().map(|backup| {
            let height = backup.height().to_string();
            let digest = backup.digest().to_string();
            [backup.name.to_string(), height, format_time(backup.time), size(backup.bytes()), digest].map(Cell::from)
        });
        let table = render(["NAME", "HEIGHT", "TIME", "SIZE", "DIGEST"], &rows.collect::<Vec<_>>(), has_colours());
        let mut text = format!("service {}\n{table}{}", self.all.service, range_lines(&self.intact.ranges()));
        for gap in self.intact.gaps() {
            text += &format!("not recoverable: heights {} to {}, because of a gap\n", gap.first, gap.last);
        }
        for heights in &self.chain {
            text += &format!("certified chain: blocks {} to {}\n", heights.start(), heights.end());
        }
        for backup in self.all.backups.iter().filter(|backup| !self.intact.has(&backup.name)) {
            text += &format!("damaged: backup {} has missing or corrupt chunks\n", backup.name);
        }
        for (_, error) in &self.all.unreadable {
            text += &format!("unreadable: {}\n", one_line(error.to_string()));
        }
        text
    }
}

pub(super) async fn verify(args: VerifyArgs) -> Result<Printed, CliError> {
    let store = args.store.open()?;
    let name = args.name.as_ref();
    let mut catalogs = Catalog::read_all(&store, args.stored_service).await?;
    // A restored service may reuse the names of the original, but not its digests.
    let has_digest = |catalog: &Catalog| catalog.backups.iter().any(|backup| Some(backup.digest()) == args.expect);
    if catalogs.iter().any(has_digest) {
        catalogs.retain(has_digest);
    }
    let catalog = select(&store, catalogs, name)?;

    let point = match args.to_height {
        Some(height) => Point::Height(Height::new(height)),
        None if args.replay => Point::Newest,
        None => Point::Backup,
    };
    let plan =
        catalog.plan(name, point).map_err(|error| with_advice(error, |_| "see `lockstep backup list`".to_owned()))?;
    let backup = plan.backup();
    let digest = backup.digest().to_hex();
    if let Some(expected) = args.expect.map(|expected| expected.to_hex())
        && expected != digest
    {
        return Err(CliError::Failed(format!("backup {} has the digest {digest}, not {expected}", backup.name)));
    }

    let reached = lockstep_backup::load(&store, &plan, &show_progress()).await?.state.applied();
    let mut text = format!("backup {} of service {} is intact\ndigest {digest}", backup.name, backup.service());
    let mut value = describe(backup);
    if args.replay {
        text += &format!("\nexecuted {} archived blocks, up to height {reached}", reached.above(backup.height()));
        value["replayedHeight"] = json!(reached.get());
        if let Some(later) = catalog.backups.iter().find(|later| later.height() > reached) {
            text += &format!("\nthis does not lead to backup {} at height {}", later.name, later.height());
        }
    }
    Ok((text, with_completeness(value, None)))
}
