//! `lockstep replay`: executes a service's past calls again in this process, to show them or to rehearse new code.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use lockstep_backup::{Catalog, History, Name, Point, Service, format_time, on_large_stack, wasm_machine};
use lockstep_machine::MachineKind;
use lockstep_tester::Log;
use lockstep_tester::replay::{Candidate, Filter, Findings, Replay};
use lockstep_types::{CodeLimits, LogTime, ServiceId};

use super::backup::{Source, find, open_store, select, show_progress};
use super::kv::format::Format;
use super::machine::{logging_to, project_settings};
use crate::CliError;
use crate::connect::options::{AdminOptions, ServiceOptions, TokenOptions};
use crate::files::module;
use crate::output::OutputOptions;
use crate::values::{positive, service_id, time};

const FOREVER: LogTime = LogTime::from_millis(u64::MAX);
const USE_STORE: &str = "--store replays a backup";

/// Arguments of `replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// Show the call with this number in full. The replicas' logs have it as `sequence`.
    #[arg(long, value_name = "NUMBER", value_parser = positive, conflicts_with_all = ["key", "route", "failed"])]
    call: Option<u64>,
    /// Select the calls that changed this key.
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    key: Option<OsString>,
    /// The key is hexadecimal.
    #[arg(long, requires = "key")]
    hex: bool,
    /// Select the calls of this route, or of the kind timer, answer, backfill, migration or repair.
    #[arg(long, value_name = "NAME")]
    route: Option<String>,
    /// Select the calls that failed or were rejected.
    #[arg(long)]
    failed: bool,
    /// Select the calls from this time on, such as 2026-03-01T09:30:00Z. A replay of a store then starts later.
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<LogTime>,
    /// End the replay at this time.
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<LogTime>,
    /// The most calls and keys to list.
    #[arg(long, default_value_t = 20, value_name = "COUNT", value_parser = positive)]
    limit: u64,
    /// Rehearse an upgrade to this module: run its migration on the real state, and compare its replies to the recorded
    /// calls. The limits and destinations of a service.yaml in the current directory apply.
    #[arg(long, value_name = "FILE")]
    module: Option<PathBuf>,
    /// Replay the backups and the archive in this store, s3://BUCKET/PREFIX or a directory, without a service.
    #[arg(long, value_name = "URL")]
    store: Option<String>,
    /// Start at this backup. By default, the replay covers the newest range that `backup list` shows.
    #[arg(long, value_name = "NAME", requires = "store")]
    backup: Option<Name>,
    /// ID of the service that was backed up. Needed only if the store has several.
    #[arg(long = "service", value_name = "ID", value_parser = service_id, requires = "store")]
    stored_service: Option<ServiceId>,
    #[command(flatten)]
    admin: AdminOptions,
    #[command(flatten)]
    output: OutputOptions,
}

impl ReplayArgs {
    pub(crate) fn service_mut(&mut self) -> Option<&mut ServiceOptions> {
        self.store.is_none().then_some(&mut self.admin.service)
    }

    pub(crate) fn token_mut(&mut self) -> Option<&mut TokenOptions> {
        self.store.is_none().then_some(&mut self.admin.token)
    }

    fn filter(&self) -> Result<Filter, CliError> {
        let format = Format { hex: self.hex, ..Format::default() };
        let mut filter = Filter::default();
        filter.key = self.key.as_ref().map(|key| format.decode(key)).transpose()?;
        filter.call = self.call;
        filter.route = self.route.clone();
        filter.failed = self.failed;
        filter.since = self.since.unwrap_or_default();
        if self.until.is_some_and(|until| until < filter.since) {
            return Err(CliError::Usage("--until is before --since".to_owned()));
        }
        Ok(filter)
    }

    fn candidate(&self) -> Result<Option<Candidate>, CliError> {
        let Some(path) = &self.module else { return Ok(None) };
        let mut candidate = Candidate::new(module::read(path)?.code(CodeLimits::default()));
        (candidate.limits, candidate.destinations) = project_settings()?.unzip();
        Ok(Some(candidate))
    }
}

/// Replays the history and prints the findings.
///
/// # Errors
/// Fails if the history cannot be read, it does not have the call, or a rehearsal fails.
pub async fn run(args: ReplayArgs) -> Result<(), CliError> {
    let filter = args.filter()?;
    let candidate = args.candidate()?;
    let (history, advice) = match &args.store {
        Some(url) => stored(url, &args).await?,
        None => (retained(&args).await?, USE_STORE.to_owned()),
    };
    if history.genesis().machine.parse() != Ok(MachineKind::Wasm) {
        return Err(CliError::Usage("`replay` needs a WebAssembly state machine, and not a built-in one".to_owned()));
    }

    let log = Log::default();
    let limit = usize::try_from(args.limit).unwrap_or(usize::MAX);
    let mut replay = Replay::new(wasm_machine(logging_to(&log)), log, filter, limit, candidate);
    let findings = on_large_stack(async move || -> Result<Findings, CliError> {
        let machine = replay.machine();
        let progress = show_progress();
        let end = history.replay(machine, &progress, &mut |state, time| replay.observe(state, time)).await?;
        progress.report("finishing", 0, 0);
        replay.finish(&end.state, end.time).map_err(CliError::failed)
    });
    let findings = findings.await??;

    if let Some(call) = args.call {
        match findings.numbers() {
            Some((_, last)) if call > last => {
                return Err(CliError::Unmet(format!("there is no call {call}; the last one is {last}")));
            }
            Some((first, _)) if call >= first => {}
            _ => return Err(CliError::Unmet(format!("call {call} is not in the replayed history; {advice}"))),
        }
    } else if let Some(start) = findings.late_start() {
        eprintln!("lockstep: the replay lacks the calls before {}; {advice}", format_time(start));
    }
    args.output.output.print(findings.to_string().trim_end().as_bytes(), &findings.to_json())?;
    if findings.passed() { Ok(()) } else { Err(CliError::Reported) }
}

/// Returns the history that the running replicas retain.
async fn retained(args: &ReplayArgs) -> Result<History, CliError> {
    // Without a running replica, the token of `lockstep dev` is not found either. That would be the wrong complaint.
    find(&args.admin.service).await.map_err(|error| match error {
        CliError::Failed(cause) => CliError::Failed(format!("{cause}; {USE_STORE}")),
        error => error,
    })?;
    let survey = Source::new(&args.admin.service, &args.admin.token)?.survey().await?;
    if !survey.is_current() {
        let problem = "no quorum is ready, so the replay may lack the latest calls";
        let is_rehearsal = args.module.is_some();
        if is_rehearsal {
            return Err(CliError::Failed(format!("{problem}; run `lockstep why`; {USE_STORE}")));
        }
        eprintln!("lockstep: warning: {problem}");
    }
    Ok(History::Retained(Box::new(survey), args.until.unwrap_or(FOREVER)))
}

/// Plans the longest replay that the options allow. Also returns how to get at earlier calls.
async fn stored(url: &str, args: &ReplayArgs) -> Result<(History, String), CliError> {
    let store = open_store(url)?;
    let until = args.until.unwrap_or(FOREVER);
    let catalogs = Catalog::read_all(&store, args.stored_service).await?;
    let catalog = select(&store, catalogs, args.backup.as_ref())?.intact(&store).await?;
    let backups = &catalog.backups;
    let ranges = catalog.ranges();

    // Choose the range of blocks to replay. A named backup is not in the intact catalog if it is damaged.
    let named = args.backup.as_ref().and_then(|name| backups.iter().find(|backup| backup.name == *name));
    let range = match named {
        Some(backup) => ranges.iter().rfind(|range| range.first <= backup.height()),
        None if args.backup.is_some() => None,
        None => {
            let begun = ranges.iter().filter(|range| range.since <= until);
            // A backup that the archive does not continue has no calls, so it is the last choice.
            let mut archived = begun.clone().filter(|range| range.first < range.last);
            let archived = match args.since {
                Some(since) => archived.find(|range| since <= range.until),
                None => archived.next_back(),
            };
            archived.or(begun.clone().next_back())
        }
    };
    let range = range
        .ok_or_else(|| CliError::failed("the store has no intact backup to start from; see `lockstep backup list`"))?;

    // Start at the named backup, or else at the last one before --since, or else at the first one of the range.
    let mut inside = backups.iter().filter(|backup| (range.first..=range.last).contains(&backup.height()));
    let last_before_since = inside.clone().rfind(|backup| args.since.is_some_and(|since| backup.time < since));
    let start = named.or(last_before_since).or(inside.next()).expect("a range starts with a backup");
    let point = if until < range.until { Point::Time(until) } else { Point::Height(range.last) };

    // Warn if the user wants later calls, and the store shows that the service went on after the range.
    if until > range.until {
        let cause = if let Some(later) = backups.iter().find(|backup| backup.height() > range.last) {
            Some(format!("does not reach the backup {}", later.name))
        } else {
            let gap = catalog.gaps().into_iter().find(|gap| gap.first > range.last);
            gap.map(|gap| format!("lacks block {}", gap.first))
        };
        if let Some(cause) = cause {
            let end = format_time(range.until);
            eprintln!("lockstep: warning: the replay ends at {end}, because the archive {cause}");
        }
    }

    let advice = match backups.first() {
        Some(first) if first.name != start.name => format!("--backup {} starts earlier", first.name),
        _ => "the store has no earlier backup".to_owned(),
    };
    let plan = catalog.plan(Some(&start.name), point)?;
    Ok((History::Stored(store, Box::new(plan)), advice))
}
