//! `lockstep outbox`: shows and controls the messages that a state machine has sent.

pub(super) mod show;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lockstep_api::resource::{self, DELIVERY_WORKER};
use lockstep_client::outbox::{BATCH_MAX, Cursor, Outbox};
use lockstep_client::proof::PublicKey;
use lockstep_types::Caller;
use lockstep_types::outbox::{Declaration, Destination, Stream, WORKERS_MAX};
use serde_json::{Value, json};

use crate::CliError;
use crate::connect::kind::{Access, require_wasm};
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::files::resource::read_destinations;
use crate::output::OutputOptions;
use crate::values::{name, positive};

/// The text and the structured form of a result.
pub(super) type Printed = (String, Value);

/// Arguments of `outbox`.
#[derive(Debug, Args)]
pub struct OutboxArgs {
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    output: OutputOptions,
    #[command(subcommand)]
    command: Option<OutboxCommand>,
}

#[derive(Debug, Subcommand)]
enum OutboxCommand {
    /// Show the backlog of each destination. This is the default.
    #[command(after_help = "Example:\n  lockstep outbox status --output json")]
    Status,
    /// List the messages to a destination, oldest first, with their attempts and last errors.
    ///
    /// JSON and YAML also have their headers and bodies.
    #[command(after_help = "Example:\n  lockstep outbox list payments --limit 10")]
    List {
        /// The name of the destination.
        #[arg(value_parser = name)]
        destination: String,
        /// Start after the message with this id.
        #[arg(long, default_value_t = 0, value_name = "ID")]
        after: u64,
        /// The most messages to list.
        #[arg(long, default_value_t = 100, value_parser = positive, value_name = "COUNT")]
        limit: u64,
        #[command(flatten)]
        token: TokenOptions,
    },
    /// Replace the service's destinations and workers.
    ///
    /// Use it for replicas that you run yourself. The operator and `lockstep dev` declare those of the resource.
    #[command(after_help = "Example:\n  lockstep outbox declare service.yaml")]
    Declare(DeclareArgs),
    /// Stop delivery. The state machine can still send, and its messages wait.
    #[command(after_help = "Example:\n  lockstep outbox pause")]
    Pause(TokenOptions),
    /// Start delivery after a pause or a restore.
    #[command(after_help = "Example:\n  lockstep outbox resume")]
    Resume(TokenOptions),
    /// Deliver messages now, or pass their unhandled answers to the state machine now, without waiting for a backoff.
    #[command(after_help = "Example:\n  lockstep outbox retry payments 17")]
    Retry {
        /// The name of the destination.
        #[arg(value_parser = name)]
        destination: String,
        /// The ids of the messages. By default, all messages to the destination are retried.
        #[arg(value_name = "ID")]
        ids: Vec<u64>,
        #[command(flatten)]
        token: TokenOptions,
    },
    /// Give up a message, and pass that failure to the state machine.
    ///
    /// The destination may already have acted on it. A running attempt can still bring its response.
    #[command(after_help = "Example:\n  lockstep outbox cancel payments 17")]
    Cancel(MessageArgs),
    /// Remove a message or its unhandled answer, without telling the state machine.
    #[command(after_help = "Example:\n  lockstep outbox discard payments 17")]
    Discard(MessageArgs),
    /// Drop the results that are kept for another Lockstep service that has sent messages to this one.
    ///
    /// If that service or a restored copy repeats a message afterwards, it is executed again.
    #[command(after_help = "Example:\n  lockstep outbox forget-sender 5f70bf18a086007016e948b0")]
    ForgetSender {
        /// The sender, as the status shows it.
        sender: Stream,
        #[command(flatten)]
        token: TokenOptions,
    },
    /// Take the messages of another service only from one caller.
    ///
    /// If they came from another caller so far, this also drops their results, as forget-sender does.
    #[command(after_help = "Example:\n  lockstep outbox assign-sender 5f70bf18a086007016e948b0 orders-to-ledger")]
    AssignSender {
        /// The sender, as the status or the second part of a message's key shows it.
        sender: Stream,
        /// The common name of a certificate with the role write, or a client key of a Byzantine service.
        caller: String,
        #[command(flatten)]
        token: TokenOptions,
    },
}

#[derive(Debug, Args)]
struct DeclareArgs {
    /// File with a ReplicatedService, or only with its list of destinations, in YAML or JSON.
    file: PathBuf,
    /// Who may deliver, apart from admins: the common name of a certificate, or a client key of a Byzantine service.
    /// May be repeated. In the crash model, the default is lockstep-delivery.
    #[arg(long = "worker", value_name = "NAME")]
    workers: Vec<String>,
    #[command(flatten)]
    token: TokenOptions,
}

#[derive(Debug, Args)]
struct MessageArgs {
    /// The name of the destination.
    #[arg(value_parser = name)]
    destination: String,
    /// The id of the message.
    id: u64,
    #[command(flatten)]
    token: TokenOptions,
}

impl OutboxArgs {
    /// Returns `true` for `declare`, whose effect an operator would undo.
    pub fn is_declaration(&self) -> bool {
        matches!(self.command, Some(OutboxCommand::Declare(_)))
    }

    pub(crate) fn token_mut(&mut self) -> Option<&mut TokenOptions> {
        match self.command.as_mut()? {
            OutboxCommand::Status => None,
            OutboxCommand::List { token, .. }
            | OutboxCommand::Retry { token, .. }
            | OutboxCommand::Declare(DeclareArgs { token, .. })
            | OutboxCommand::Pause(token)
            | OutboxCommand::Resume(token)
            | OutboxCommand::Cancel(MessageArgs { token, .. })
            | OutboxCommand::Discard(MessageArgs { token, .. })
            | OutboxCommand::AssignSender { token, .. }
            | OutboxCommand::ForgetSender { token, .. } => Some(token),
        }
    }
}

/// Runs one `outbox` command.
///
/// # Errors
/// Fails if the service refuses the request, or what it names does not exist.
pub async fn run(mut args: OutboxArgs) -> Result<(), CliError> {
    // A built-in machine can receive messages.
    if !matches!(args.command, None | Some(OutboxCommand::Status | OutboxCommand::ForgetSender { .. })) {
        require_wasm(&args.service, "outbox", Access::Read).await?;
    }
    let token = args.token_mut().cloned();
    let outbox = args.service.outbox(token.as_ref())?;
    let (text, value) = match args.command.unwrap_or(OutboxCommand::Status) {
        OutboxCommand::Status => show::status(&outbox).await?,
        OutboxCommand::List { destination, after, limit, .. } => {
            show::list(&outbox, &destination, after, limit).await?
        }
        OutboxCommand::Declare(declared) => {
            let workers = workers(declared.workers, args.service.credentials.is_some())?;
            outbox.declare(declaration(&read_destinations(&declared.file)?, workers)).await?;
            show::status(&outbox).await?
        }
        OutboxCommand::Retry { destination, ids, .. } => retry(&outbox, &destination, &ids).await?,
        OutboxCommand::Pause(_) => set_paused(&outbox, true).await?,
        OutboxCommand::Resume(_) => set_paused(&outbox, false).await?,
        OutboxCommand::Cancel(MessageArgs { destination, id, .. }) => {
            if !outbox.cancel(&destination, id).await? {
                let hint = "`outbox discard` removes an unhandled one";
                return Err(CliError::Unmet(format!("no message {id} to {destination} awaits an answer; {hint}")));
            }
            (format!("cancelled message {id} to {destination}"), json!({"destination": destination, "id": id}))
        }
        OutboxCommand::Discard(MessageArgs { destination, id, .. }) => {
            if !outbox.discard(&destination, id).await? {
                return Err(CliError::Unmet(format!("there is no message {id} to {destination}")));
            }
            (format!("discarded message {id} to {destination}"), json!({"destination": destination, "id": id}))
        }
        OutboxCommand::AssignSender { sender, caller, .. } => {
            let caller = caller_name("CALLER", caller, args.service.credentials.is_some())?;
            outbox.assign_sender(sender, &caller).await?;
            (format!("assigned sender {sender} to {caller:?}"), json!({"sender": sender.to_string()}))
        }
        OutboxCommand::ForgetSender { sender, .. } => {
            if !outbox.forget_sender(sender).await? {
                return Err(CliError::Unmet(format!("the service keeps no results for sender {sender}")));
            }
            (format!("forgot sender {sender}"), json!({"sender": sender.to_string()}))
        }
    };
    args.output.output.print(text.trim_end().as_bytes(), &value)
}

/// Returns what the replicas learn about a resource's destinations.
pub fn declaration(destinations: &[resource::Destination], workers: Vec<String>) -> Declaration {
    let declared =
        destinations.iter().map(|destination| Destination::new(&destination.name, destination.is_lockstep()));
    Declaration::new(declared.collect(), workers)
}

/// Returns the names by which the service will know these workers.
fn workers(given: Vec<String>, is_byzantine: bool) -> Result<Vec<String>, CliError> {
    match given.len() {
        0 if !is_byzantine => Ok(vec![DELIVERY_WORKER.to_owned()]),
        0..=WORKERS_MAX => given.into_iter().map(|name| caller_name("--worker", name, is_byzantine)).collect(),
        _ => Err(CliError::Usage(format!("--worker takes up to {WORKERS_MAX} names"))),
    }
}

/// Returns the name by which the service knows a caller.
fn caller_name(argument: &str, text: String, is_byzantine: bool) -> Result<String, CliError> {
    if is_byzantine {
        let usage =
            |error| CliError::Usage(format!("{argument} takes a client key of this Byzantine service: {error}"));
        text.parse::<PublicKey>().map(|key| key.to_string()).map_err(usage)
    } else if (1..=Caller::NAME_BYTES_MAX).contains(&text.len()) {
        Ok(text)
    } else {
        Err(CliError::Usage(format!("{argument} takes a name of 1 to {} bytes", Caller::NAME_BYTES_MAX)))
    }
}

/// Retries the messages with these ids, or all messages to the destination if there are no ids.
async fn retry(outbox: &Outbox, destination: &str, ids: &[u64]) -> Result<Printed, CliError> {
    let mut count = 0;
    for ids in ids.chunks(BATCH_MAX) {
        count += outbox.retry(destination, ids.to_vec()).await?;
    }
    if ids.is_empty() {
        // The machine may keep sending, so this ends with as many messages as there are now.
        let backlogs = outbox.status().await?.backlogs;
        let backlog = backlogs.iter().find(|backlog| backlog.destination == destination);
        let mut left = backlog.map_or(0, |backlog| backlog.messages);
        let mut after = 0;
        while left > 0 {
            let page = outbox.list(Cursor::new(destination, after, left.min(BATCH_MAX as u64) as u32)).await?;
            let ids: Vec<u64> = page.messages.iter().map(|(message, _)| message.key.id).collect();
            let Some(last) = ids.last() else { break };
            after = *last;
            left = left.saturating_sub(ids.len() as u64);
            count += outbox.retry(destination, ids).await?;
        }
    }

    if count == 0 {
        show::check_exists(outbox, destination).await?;
        let hint = "one that is waiting follows an earlier message with its order key";
        return Err(CliError::Unmet(format!("no such message to {destination} is ready or unhandled; {hint}")));
    }
    let text = format!("retrying {count} {} to {destination}", if count == 1 { "message" } else { "messages" });
    Ok((text, json!({"destination": destination, "count": count})))
}

async fn set_paused(outbox: &Outbox, is_paused: bool) -> Result<Printed, CliError> {
    outbox.set_paused(is_paused).await?;
    let text = if is_paused { "delivery is paused; running attempts may still finish" } else { "delivery is resumed" };
    Ok((text.to_owned(), json!({"paused": is_paused})))
}
