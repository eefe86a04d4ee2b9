//! `lockstep transfer`: transfers leadership to another voter.

use clap::Args;
use serde_json::json;

use crate::CliError;
use crate::connect::leader::await_leader;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::output::OutputOptions;
use crate::view::names::{self, Named};
use crate::view::{self, agreement};

/// Arguments of `transfer`.
#[derive(Debug, Args)]
pub struct TransferArgs {
    /// The new leader: its address, its slot (r2 or 2), or at least four leading digits of its ID. Defaults to the most
    /// up-to-date voter.
    #[arg(value_name = "REPLICA")]
    replica: Option<String>,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    pub(crate) token: TokenOptions,
    #[command(flatten)]
    output: OutputOptions,
}

/// Requests a leadership transfer and waits for it to complete.
///
/// # Errors
/// Fails if the token is missing, there is no leader, the target is not a voter, or the transfer fails.
pub async fn run(args: TransferArgs) -> Result<(), CliError> {
    let token = args.token.token()?;
    let rows = await_leader(&args.service).await?;
    let (row, status) = view::require_leader(&rows)?;
    let voters = names::voters(status, &rows);
    let target = args.replica.as_deref().map(|name| names::find("voter", name, &voters)).transpose()?;
    if target.is_some() && agreement::is_byzantine(&rows) {
        return Err(CliError::Usage("in a Byzantine service the next voter in turn leads; omit REPLICA".to_owned()));
    }
    let client = args.service.admin(&row.address, Some(&token)).map_err(CliError::failed)?;
    let client = client.with_timeout(args.service.timeout);
    let leader = client.hand_over(target.map(|voter| voter.replica)).await?;

    let voter = voters.iter().find(|voter| voter.replica == leader);
    let name = voter.map_or_else(|| leader.to_string(), Named::names);
    let adverb = if leader == status.replica { "already" } else { "now" };
    let value = json!({
        "leader": leader.to_string(),
        "slot": voter.map(|voter| voter.slot.get()),
        "address": voter.and_then(|voter| voter.address.clone()),
        "leaderBefore": status.replica.to_string(),
    });
    args.output.output.print(format!("{name} is {adverb} the leader").as_bytes(), &value)
}
