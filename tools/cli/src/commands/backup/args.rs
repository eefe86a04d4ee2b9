//! The subcommands of `lockstep backup` and their options.

use std::time::Duration;

use clap::{Args, Subcommand};
use lockstep_backup::{Name, Store};
use lockstep_types::{Digest, LogTime, ServiceId};

use crate::CliError;
use crate::commands::recover::NumberingOptions;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::output::OutputOptions;
use crate::output::completeness::LossOptions;
use crate::output::report::ReportOptions;
use crate::values::{duration, positive, service_id, time};

/// The range of `--interval`.
const INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);

/// Arguments of `backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    #[command(flatten)]
    pub(super) output: OutputOptions,
    #[command(flatten)]
    pub(crate) report: ReportOptions,
    #[command(subcommand)]
    pub(super) command: BackupCommand,
}

#[derive(Debug, Subcommand)]
pub(super) enum BackupCommand {
    /// Take a snapshot of the service, and upload the chunks that the store does not have yet.
    #[command(after_help = "\
Examples:
  lockstep backup create --store backups
  lockstep backup create --store s3://acme/lockstep --name before-upgrade")]
    Create(CreateArgs),
    /// List the backups in a store, and the ranges of heights and times that can be restored.
    #[command(after_help = "Example:\n  lockstep backup list --store backups")]
    List(ListArgs),
    /// Rebuild the state of a backup, and compare it with the digest on which the replicas agreed.
    ///
    /// This needs no service, but as much memory as a replica.
    #[command(after_help = "\
Examples:
  lockstep backup verify --store backups
  lockstep backup verify --store s3://acme/lockstep before-upgrade --replay")]
    Verify(VerifyArgs),
    /// Remove old backups, and the chunks and archived blocks that no other backup needs.
    ///
    /// A backup stays if --keep or --keep-for keeps it. The newest backup always stays. Without either option, only
    /// unused objects are removed.
    #[command(after_help = "\
Example:
  lockstep backup prune --store backups --service 6f1c0a52d6f34c0e9b7d1a2b3c4d5e6f --keep 7")]
    Prune(PruneArgs),
    /// Delete exactly the named backups, and the chunks and archived blocks that no other backup needs.
    #[command(after_help = "Example:\n  lockstep backup delete --store backups before-upgrade --dry-run")]
    Delete(DeleteArgs),
    /// Archive committed blocks until stopped, for restores to a height or a time.
    ///
    /// It takes a backup first if the store has none from which the replicas' logs continue. After a gap it
    /// carries on, and fails when it is stopped.
    #[command(after_help = "Example:\n  lockstep backup archive --store backups --interval 5s")]
    Archive(ArchiveArgs),
    /// Restore a state from the store into the new, empty service at the endpoints.
    ///
    /// By default, this is the newest state in the store. Repeat the command to continue an interrupted restore.
    ///
    /// An earlier backup and the archive replace a damaged backup. If the state cannot be reached, nothing is restored,
    /// unless --allow-incomplete accepts the nearest earlier state.
    #[command(after_help = "\
Examples:
  lockstep backup restore --store backups
  lockstep backup restore --store backups --to-time 2026-03-01T09:30:00Z")]
    Restore(RestoreArgs),
}

/// The option that names the store.
#[derive(Debug, Args)]
pub(super) struct StoreOptions {
    /// s3://BUCKET/PREFIX or a directory. S3 needs AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_ENDPOINT_URL or
    /// AWS_REGION in the environment. docs/reference/s3.md has the variables for roles, encryption and TLS.
    #[arg(long = "store", env = "LOCKSTEP_STORE", value_name = "URL")]
    url: String,
    /// The operator passes this with variables that release 0.1.1 would ignore, so that its image fails instead.
    #[arg(long = "s3-settings", hide = true, value_name = "VERSION", value_parser = ["2"])]
    _s3_settings: Option<String>,
}

impl StoreOptions {
    pub fn open(&self) -> Result<Store, CliError> {
        open_store(&self.url)
    }

    /// Returns true if the store is a directory that does not exist yet.
    pub fn is_missing_directory(&self) -> bool {
        !self.url.starts_with("s3:") && std::path::Path::new(&self.url).try_exists().is_ok_and(|exists| !exists)
    }

    pub fn open_or_create(&self) -> Result<Store, CliError> {
        Ok(Store::open_or_create(&self.url, &variable)?)
    }
}

/// Opens an existing store with the settings in the environment.
pub fn open_store(url: &str) -> Result<Store, CliError> {
    Ok(Store::open(url, &variable)?)
}

fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

/// The options that reach a running service with admin rights.
#[derive(Debug, Args)]
pub(super) struct Connection {
    #[command(flatten)]
    pub options: ServiceOptions,
    #[command(flatten)]
    pub token: TokenOptions,
}

#[derive(Debug, Args)]
pub(super) struct CreateArgs {
    #[command(flatten)]
    pub store: StoreOptions,
    /// Name of the backup. If the service already has one with this name, it is left as it is. Defaults to backup- and
    /// the time.
    #[arg(long, value_name = "NAME")]
    pub name: Option<Name>,
    #[command(flatten)]
    pub trust: TrustOptions,
    #[command(flatten)]
    pub connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct TrustOptions {
    /// Read only from the replicas in --endpoints, without having others confirm their data. An organisation needs this
    /// for its own replica, because it is not the admin of the others.
    #[arg(long, env = "LOCKSTEP_TRUST_ENDPOINTS")]
    pub trust_endpoints: bool,
}

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    pub store: StoreOptions,
    /// List only the backups of the service with this ID.
    #[arg(long = "service", value_name = "ID", value_parser = service_id)]
    pub stored_service: Option<ServiceId>,
    /// The operator sets the variable to the name of a new resource, and gets a summary that fits a pod's status.
    #[arg(long, env = "LOCKSTEP_BEFORE_FOUNDING", hide = true, value_name = "NAME")]
    pub before_founding: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    pub store: StoreOptions,
    /// The backup. Defaults to the newest.
    #[arg(value_name = "NAME")]
    pub name: Option<Name>,
    /// ID of the service that was backed up. Needed only if several in the store match.
    #[arg(long = "service", value_name = "ID", value_parser = service_id)]
    pub stored_service: Option<ServiceId>,
    /// Fail unless the backup has this digest, which `backup create` printed.
    #[arg(long, value_name = "DIGEST", value_parser = digest)]
    pub expect: Option<Digest>,
    /// Also execute the archived blocks that follow the backup, and compare the state with each later backup.
    #[arg(long)]
    pub replay: bool,
    /// Replay exactly up to this height, and not to the end of the archive.
    #[arg(long, value_name = "HEIGHT", value_parser = positive, requires = "replay")]
    pub to_height: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct PruneArgs {
    #[command(flatten)]
    pub store: StoreOptions,
    /// ID of the service that was backed up.
    #[arg(long = "service", value_name = "ID", value_parser = service_id)]
    pub stored_service: ServiceId,
    /// Keep this many of the newest backups. Backups with missing or corrupt chunks do not count.
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true, value_parser = count)]
    pub keep: Option<u64>,
    /// Keep what a restore to any moment within this time needs, such as 36h or 30d. The unit m means minutes.
    #[arg(long, value_name = "DURATION", value_parser = age)]
    pub keep_for: Option<Duration>,
    /// Count only the backups whose names start with this. Remove only those, and the ones that `backup archive` took.
    #[arg(long, value_name = "PREFIX", value_parser = prefix)]
    pub name_prefix: Option<String>,
    /// Only show what would be removed.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub(super) struct DeleteArgs {
    #[command(flatten)]
    pub store: StoreOptions,
    /// The backups. Nothing is deleted unless all of them exist.
    #[arg(value_name = "NAME", required = true)]
    pub names: Vec<Name>,
    /// ID of the service that was backed up. Needed only if several in the store match.
    #[arg(long = "service", value_name = "ID", value_parser = service_id)]
    pub stored_service: Option<ServiceId>,
    /// Delete even the last intact backup, or the last one that leads to the end of the archive.
    #[arg(long)]
    pub force: bool,
    /// Only show what would be removed.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub(super) struct ArchiveArgs {
    #[command(flatten)]
    pub store: StoreOptions,
    /// Time between two uploads, from 100ms to 1h. If the service is lost, so are the writes since the last upload.
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = interval)]
    pub interval: Duration,
    /// Also keep the certified chain of a Byzantine service from its genesis, for `chain verify --store`.
    #[arg(long)]
    pub chain: bool,
    #[command(flatten)]
    pub trust: TrustOptions,
    #[command(flatten)]
    pub loss: LossOptions,
    #[command(flatten)]
    pub connection: Connection,
}

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    pub store: StoreOptions,
    /// Restore exactly this backup. With --to-height or --to-time, start from it.
    #[arg(long, value_name = "NAME")]
    pub name: Option<Name>,
    /// ID of the service that was backed up. Needed only if several in the store match.
    #[arg(long = "service", value_name = "ID", value_parser = service_id)]
    pub stored_service: Option<ServiceId>,
    /// Restore the newest state of the service or of one that has replaced it through earlier restores. It has no
    /// effect with --name, --to-height or --to-time.
    #[arg(long, env = "LOCKSTEP_FOLLOW_SUCCESSORS")]
    pub follow_successors: bool,
    /// Restore the state after the block at this height.
    #[arg(long, value_name = "HEIGHT", value_parser = positive, conflicts_with = "to_time")]
    pub to_height: Option<u64>,
    /// Restore the state at this time, such as 2026-03-01T09:30:00Z.
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub to_time: Option<LogTime>,
    #[command(flatten)]
    pub numbering: NumberingOptions,
    #[command(flatten)]
    pub loss: LossOptions,
    #[command(flatten)]
    pub connection: Connection,
}

impl BackupArgs {
    fn connection_mut(&mut self) -> Option<&mut Connection> {
        match &mut self.command {
            BackupCommand::Create(args) => Some(&mut args.connection),
            BackupCommand::Archive(args) => Some(&mut args.connection),
            BackupCommand::Restore(args) => Some(&mut args.connection),
            BackupCommand::List(_) | BackupCommand::Verify(_) | BackupCommand::Prune(_) | BackupCommand::Delete(_) => {
                None
            }
        }
    }

    pub(crate) fn is_restore(&self) -> bool {
        matches!(self.command, BackupCommand::Restore(_))
    }

    pub(crate) fn service_mut(&mut self) -> Option<&mut ServiceOptions> {
        self.connection_mut().map(|connection| &mut connection.options)
    }

    pub(crate) fn token_mut(&mut self) -> Option<&mut TokenOptions> {
        self.connection_mut().map(|connection| &mut connection.token)
    }
}

fn count(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a whole number of at least 0")
}

fn prefix(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("an empty prefix would select every backup; leave the option out if you mean that"),
        text => Ok(text.to_owned()),
    }
}

fn digest(text: &str) -> Result<Digest, &'static str> {
    Digest::from_hex(&text.to_ascii_lowercase()).ok_or("expected 64 hexadecimal digits")
}

/// Parses a duration, or a whole number of days.
fn age(text: &str) -> Result<Duration, String> {
    if let Some(days) = text.strip_suffix('d')
        && let Ok(days) = days.parse::<u32>()
    {
        return Ok(Duration::from_hours(24 * u64::from(days)));
    }
    duration(text)
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = duration(text)?;
    if INTERVALS.contains(&interval) { Ok(interval) } else { Err("expected 100ms to 1h".to_owned()) }
}
