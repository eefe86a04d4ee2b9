//! `lockstep members`: lists the members of a service ([`list`]) and changes them ([`change`]).

mod change;
mod list;

use std::time::Duration;

use clap::builder::{StringValueParser, TypedValueParser};
use clap::{Args, Subcommand};

use crate::CliError;
use crate::options::{ServiceOptions, TokenOptions, duration, host_and_port};
use crate::output::OutputOptions;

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
            MembersCommand::Promote(args) | MembersCommand::Remove(args) => Some(&mut args.token),
        }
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
    match command {
        MembersCommand::List => list::run(&service, output).await,
        MembersCommand::Add(args) => change::add(&service, output, args).await,
        MembersCommand::Promote(args) => change::promote(&service, output, args).await,
        MembersCommand::Remove(args) => change::remove(&service, output, args).await,
    }
}
