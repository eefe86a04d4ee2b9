//! `lockstep members`: lists the members of a service ([`list`]) and changes them ([`change`], [`signed`]).

mod change;
mod list;
mod signed;

use std::time::Duration;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Args, Subcommand};

use crate::CliError;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::connect::{credentials, survey};
use crate::output::OutputOptions;
use crate::values::{duration, host_and_port};

/// Arguments of `members`.
#[derive(Debug, Args)]
pub struct MembersArgs {
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    output: OutputOptions,
    #[command(subcommand)]
    command: MembersCommand,
}

impl MembersArgs {
    /// Returns the admin token options, or `None` for `list`, which needs no token.
    pub(crate) fn token_mut(&mut self) -> Option<&mut TokenOptions> {
        match &mut self.command {
            MembersCommand::List => None,
            MembersCommand::Add(args) => Some(&mut args.token),
            MembersCommand::Replace(args) => Some(&mut args.token),
            MembersCommand::Promote(args) | MembersCommand::Remove(args) => Some(&mut args.token),
        }
    }

    /// Returns `true` for `replace`, which on Kubernetes is the operator's job.
    pub fn is_replacement(&self) -> bool {
        matches!(self.command, MembersCommand::Replace(_))
    }
}

#[derive(Debug, Subcommand)]
enum MembersCommand {
    /// List the members and their replication progress.
    #[command(after_help = "Example:\n  lockstep members list --endpoints 127.0.0.1:7400")]
    List,
    /// Add the replica at an address, and wait until it has caught up.
    ///
    /// Start `lockstep-replica` first, with an empty data directory, the service's admin token and --peers. It also
    /// needs --advertise-peer if the other replicas do not know its address.
    ///
    /// It joins as a standby (non-voting member). If the command is interrupted, run it again to resume.
    #[command(after_help = "\
Example:
  lockstep members add 127.0.0.1:7410 --voter --admin-token-file .lockstep/kv/admin-token")]
    Add(AddArgs),
    /// Promote a standby that has caught up to a voter.
    #[command(after_help = "\
Example:
  lockstep members promote r4 --admin-token-file .lockstep/kv/admin-token")]
    Promote(ChangeArgs),
    /// Remove a voter or standby permanently.
    ///
    /// A leader transfers leadership first. When the command completes, you can stop the replica and delete its data.
    /// The command prints how many failures the remaining voters tolerate.
    #[command(after_help = "\
Example:
  lockstep members remove r2 --admin-token-file .lockstep/kv/admin-token")]
    Remove(ChangeArgs),
    /// Replace a member of a Byzantine service: add a new replica, promote it, and remove the old member.
    ///
    /// Start the new replica first, as for `add`. It may have the old member's address. If the command is interrupted,
    /// run it again to resume.
    #[command(after_help = "Example:\n  lockstep members replace r2 --with 127.0.0.1:7410")]
    Replace(ReplaceArgs),
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Client address of the new replica, as host:port.
    #[arg(value_name = "ADDRESS", value_parser = StringValueParser::new().map(|text| host_and_port(&text).to_owned()))]
    address: String,
    /// Promote the replica to a voter once it has caught up.
    #[arg(long)]
    voter: bool,
    /// How long to wait for the replica to catch up, such as 30s, 10m or 1h.
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    token: TokenOptions,
}

#[derive(Debug, Args)]
struct ReplaceArgs {
    /// The old member: its slot (r2 or 2), or at least four leading digits of its ID.
    #[arg(value_name = "REPLICA")]
    replica: String,
    /// Client address of the new replica, as host:port.
    #[arg(long, value_name = "ADDRESS")]
    #[arg(value_parser = StringValueParser::new().map(|text| host_and_port(&text).to_owned()))]
    with: String,
    /// How long to wait for the new replica to catch up, such as 30s, 10m or 1h.
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    token: TokenOptions,
}

#[derive(Debug, Args)]
struct ChangeArgs {
    /// The member: its address, its slot (r2 or 2), or at least four leading digits of its ID. See `lockstep members
    /// list`.
    #[arg(value_name = "REPLICA")]
    replica: String,
    #[command(flatten)]
    token: TokenOptions,
}

/// Runs a `members` subcommand.
///
/// # Errors
/// Fails if the token is missing, there is no leader, the member is unknown, or the change is rejected.
pub async fn run(args: MembersArgs) -> Result<(), CliError> {
    let MembersArgs { service, output: OutputOptions { output }, command } = args;
    let signed = match (service.signed_admin()?, service.credentials.as_deref()) {
        (Some(admin), Some(credentials)) => {
            Some(signed::Changer { service: &service, genesis: credentials.genesis(), admin, output })
        }
        _ => None,
    };
    match (command, signed) {
        (MembersCommand::List, _) => list::run(&service, output).await,
        (MembersCommand::Add(args), None) => change::add(&service, output, args).await,
        (MembersCommand::Add(args), Some(signed)) => signed.add(&args).await,
        (MembersCommand::Promote(args), None) => change::promote(&service, output, args).await,
        (MembersCommand::Promote(args), Some(signed)) => signed.promote(&args.replica).await,
        (MembersCommand::Remove(args), None) => change::remove(&service, output, args).await,
        (MembersCommand::Remove(args), Some(signed)) => signed.remove(&args.replica).await,
        (MembersCommand::Replace(_), None) => {
            // If the service cannot be surveyed, that is the error to report.
            survey::survey_service(&service).await?;
            Err(credentials::not_byzantine("`members replace`"))
        }
        (MembersCommand::Replace(args), Some(signed)) => signed.replace(&args).await,
    }
}
