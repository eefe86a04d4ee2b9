//! `lockstep receipt verify`: shows offline what a receipt proves.

use std::path::PathBuf;

use bytes::Bytes;
use clap::{Args, Subcommand};
use lockstep_client::proof::Request;
use lockstep_client::{Proven, SavedReceipt};
use lockstep_machine::MachineKind;
use lockstep_types::{Command, Genesis, Outcome};
use serde_json::{Map, Value, json};

use crate::CliError;
use crate::commands::kv;
use crate::commands::machine::failure_value;
use crate::files::input;
use crate::files::trust::GenesisFile;
use crate::output::OutputOptions;
use crate::output::completeness::{self, incomplete};
use crate::text::{one_line, text_or_hex};

/// Arguments of `receipt`.
#[derive(Debug, Args)]
pub struct ReceiptArgs {
    #[command(flatten)]
    output: OutputOptions,
    #[command(subcommand)]
    command: ReceiptCommand,
}

#[derive(Debug, Subcommand)]
enum ReceiptCommand {
    /// Verify a receipt offline, and show the request and the reply that it proves.
    #[command(after_help = "Example:\n  lockstep receipt verify receipt.json --genesis genesis.json --output json")]
    Verify {
        /// The file that --receipt wrote, or `-` for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        genesis: GenesisFile,
        /// Fail unless a quorum has signed, and f+1 of the signers are voters in the newest known epoch. Use it for a
        /// receipt from someone whom you do not trust.
        #[arg(long)]
        strict: bool,
    },
}

/// Verifies a receipt and prints what it proves.
///
/// # Errors
/// Fails if a file is unreadable, or the receipt proves nothing.
pub fn run(
    ReceiptArgs { output, command: ReceiptCommand::Verify { file, genesis: trusted, strict } }: &ReceiptArgs,
) -> Result<(), CliError> {
    let genesis = trusted.read()?;
    let name = input::name(file);
    let epochs = trusted.epochs(&genesis)?;
    let text = input::text(file).map_err(|error| CliError::Usage(format!("failed to read {name}: {error}")))?;
    let proven = SavedReceipt::from_json(text).and_then(|receipt| receipt.verify_with(&genesis, &epochs));
    let proven = proven.map_err(|error| CliError::Failed(format!("{name}: {error}")))?;

    let (request, reply) = describe(&proven, &genesis);
    let slots = proven.signers.iter().filter_map(|signer| proven.configuration.slot_of(*signer));
    let text = format!(
        "verified a receipt of service {}\nrequest    {request}\nreply      {reply}\nblock      {} in epoch {}\n\
         signed by  {}\nexecution  {}",
        proven.service,
        proven.height,
        proven.epoch.get(),
        slots.map(|slot| slot.to_string()).collect::<Vec<_>>().join(", "),
        proven.execution.to_hex(),
    );
    let mut value = value(&proven);
    value["requestText"] = json!(request);
    value["replyText"] = json!(reply);

    // Release 0.1.1 wrote only receipts that get this warning, so failing by default would invalidate all of them.
    if let Some(warning) = forgery_warning(&proven) {
        let advice = "trust it only if you got it before its epoch ended";
        if *strict {
            return completeness::print(output.output, Err(incomplete(value, &format!("{name}: {warning}"), advice)));
        }
        eprintln!("lockstep: warning: {warning}; {advice}");
        value["warning"] = json!(warning);
    }
    output.output.print(text.as_bytes(), &value)
}

/// Says why no more than f faulty voters could have forged a receipt. Nothing tells such a forgery from an old receipt.
fn forgery_warning(proven: &Proven) -> Option<String> {
    let epoch = proven.epoch.get();
    let newest = proven.newest_epoch.get();
    if !proven.has_current_signers {
        return Some(format!(
            "the receipt is from epoch {epoch}, which has ended, and all its signers may be faulty or removed in epoch \
             {newest}"
        ));
    }
    if !proven.has_quorum {
        return Some(format!(
            "only f+1 voters signed the receipt, and all may be faulty if the members changed after epoch {newest}"
        ));
    }
    None
}

/// Returns the kind of a request to the state machine, and its body.
fn body(request: &Request) -> Option<(&'static str, &Bytes)> {
    match request {
        Request::Command(Command::Execute { body, .. }) | Request::Keyed { body, .. } => Some(("call", body)),
        Request::Query(body) => Some(("query", body)),
        _ => None,
    }
}

/// Describes the request and its outcome, each in one line and without omissions.
fn describe(Proven { request, outcome, .. }: &Proven, genesis: &Genesis) -> (String, String) {
    let is_key_value = genesis.machine.parse().is_ok_and(MachineKind::is_key_value) && body(request).is_some();
    let request = match body(request) {
        Some((_, body)) if is_key_value && let Some(decoded) = kv::describe::request(body) => decoded,
        Some((kind, body)) => format!("{kind} {}", one_line(body)),
        None => format!("{request:?}"),
    };
    let reply = match outcome {
        Outcome::Replied { reply } if is_key_value && let Some(decoded) = kv::describe::reply(reply) => decoded,
        Outcome::Replied { reply } => one_line(reply),
        Outcome::Failed { failure } => format!("(failed) {failure}"),
        other => format!("({other})"),
    };
    (request, reply)
}

fn value(proven: &Proven) -> Value {
    let mut fields = Map::from_iter([
        ("service".to_owned(), json!(proven.service.to_string())),
        ("epoch".to_owned(), json!(proven.epoch.get())),
        ("height".to_owned(), json!(proven.height.get())),
        ("block".to_owned(), json!(proven.block.to_hex())),
        ("executionDigest".to_owned(), json!(proven.execution.to_hex())),
        ("signers".to_owned(), proven.signers.iter().map(ToString::to_string).collect()),
        ("newestEpoch".to_owned(), json!(proven.newest_epoch.get())),
        ("hasQuorum".to_owned(), json!(proven.has_quorum)),
        ("hasCurrentSigners".to_owned(), json!(proven.has_current_signers)),
    ]);
    if let Some((kind, body)) = body(&proven.request) {
        fields.extend([("kind".to_owned(), json!(kind)), text_or_hex("request", body)]);
    }
    match &proven.outcome {
        Outcome::Replied { reply } => fields.extend([text_or_hex("reply", reply)]),
        Outcome::Failed { failure } => fields.extend([("failure".to_owned(), failure_value(failure))]),
        _ => {}
    }
    fields.into()
}
