//! `lockstep machine cancel-backfill`.

use clap::Args;
use serde_json::json;

use crate::CliError;
use crate::connect::kind::{Access, require_wasm};
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::output::Output;
use crate::values::name;

/// Arguments of `machine cancel-backfill`.
#[derive(Debug, Args)]
pub struct CancelArgs {
    /// The name of the backfill, as `machine status` shows it.
    #[arg(value_parser = name)]
    name: String,
    #[command(flatten)]
    pub service: ServiceOptions,
    #[command(flatten)]
    pub token: TokenOptions,
}

/// Ends a backfill.
///
/// # Errors
/// Fails if the service refuses the request, or the backfill is not running.
pub async fn cancel(CancelArgs { name, service, token }: CancelArgs, output: Output) -> Result<(), CliError> {
    require_wasm(&service, "machine cancel-backfill", Access::Write).await?;
    if !service.outbox(Some(&token))?.cancel_backfill(&name).await? {
        return Err(CliError::Unmet(format!("backfill {name} is not running; see `lockstep machine status`")));
    }
    output.print(format!("cancelled backfill {name}").as_bytes(), &json!({"backfill": name}))
}
