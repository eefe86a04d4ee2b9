//! `lockstep council approve`: checks a proposal with what a member has offline, and signs it.

use std::path::{Path, PathBuf};

use clap::Args;
use lockstep_client::proof::{PublicKey, Request, Signer, approve};
use lockstep_client::{Credentials, Epochs};
use lockstep_types::{Change, Command, Genesis};
use lockstep_wasm::{Module, Options, WasmMachine};

use super::file::ProposalFile;
use super::{possession, print_proposal, words};
use crate::CliError;
use crate::files::keys::read_key;
use crate::files::trust;
use crate::output::{Output, confirm, progress};

/// Arguments of `council approve`.
#[derive(Debug, Args)]
pub struct ApproveArgs {
    /// The proposal.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The credentials directory with your key.
    #[arg(long, value_name = "DIR")]
    key: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn sign(args: &ApproveArgs, output: Output) -> Result<(), CliError> {
    let mut file = ProposalFile::read(&args.file)?;
    let key = read_key(&args.key)?;
    let genesis_file = args.key.join(Credentials::GENESIS_FILE);
    let genesis = if genesis_file.exists() { Some(trust::read(&genesis_file)?) } else { None };
    check_service(&args.key, genesis.as_ref(), &file)?;
    file.check_expiry()?;
    check_new_councils(&file, key.public_key())?;
    check_code(&file)?;

    let epochs = genesis.map(|genesis| trust::read_epochs(&args.key, &genesis)).transpose()?;
    let slots = name_slots(epochs.as_ref(), &file);
    if !args.yes {
        confirm(&format!("{}{slots}\nApprove this proposal?", words::proposal(&file)), "the approval").await?;
    }

    let approval = approve(&key, &file.proposal);
    file.add_approval(approval)?;
    file.write(&args.file, None)?;
    print_proposal(&file, output, &slots)
}

/// Fails if a member's directory is for another service. One key may sit on several councils.
fn check_service(directory: &Path, genesis: Option<&Genesis>, file: &ProposalFile) -> Result<(), CliError> {
    match genesis {
        Some(own) if own.service != file.proposal.service => Err(CliError::Unmet(format!(
            "the proposal is for service {}, but {} is for {}; if the service was restored, check its new genesis.json \
             with the other members, put it into that directory, and remove any epochs.json",
            file.proposal.service,
            directory.display(),
            own.service
        ))),
        _ => Ok(()),
    }
}

/// Fails if a new council has an unusable key, or if the first council lacks the signer's key. Only its members sign
/// that one, so the signer's key has probably been mistyped.
fn check_new_councils(file: &ProposalFile, signer: PublicKey) -> Result<(), CliError> {
    for council in possession::new_councils(&file.requests) {
        possession::check_keys(&council)?;
        if file.proposal.number == possession::SEATING && council.member(&signer.0).is_none() {
            return Err(CliError::Unmet(format!(
                "your key {signer} is not in the council; send it to the proposer again\n{}",
                words::council(&council)
            )));
        }
    }
    Ok(())
}

/// Compiles the code in a proposal. The voters would never activate code that does not compile, and the later requests
/// of the proposal would wait for it.
fn check_code(file: &ProposalFile) -> Result<(), CliError> {
    let mut packed = Vec::new();
    for request in &file.requests {
        match Command::decode(&**request) {
            Ok(Command::UploadCode { offset, bytes, .. }) => {
                packed.truncate(offset as usize);
                packed.extend_from_slice(bytes);
            }
            Ok(Command::ActivateCode { limits, .. }) if !packed.is_empty() => {
                let _spinner = progress::spinner("compiling the code");
                let module = Module::from_file(&packed).map_err(CliError::failed)?;
                let compiled = WasmMachine::new(Options::default().without_log()).load(&module.code(limits));
                compiled.map_err(|error| CliError::Unmet(format!("the proposal cannot be executed: {error}")))?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Says which replica each slot in a proposal stands for, according to the member's own certified history.
fn name_slots(epochs: Option<&Epochs>, file: &ProposalFile) -> String {
    let members = epochs.map(|epochs| epochs.history().newest());
    let mut text = String::new();
    for request in &file.requests {
        let Ok(Request::ChangeMembers { change, epoch }) = Request::decode(&**request) else { continue };
        let (Change::Promote { slot } | Change::Remove { slot }) = change else { continue };
        text += &match members.and_then(|members| members.member(slot)) {
            Some(replica) => format!("\n{slot} is the replica {replica}"),
            None => format!("\nwarning: your epochs.json does not know {slot}; look it up in `lockstep members list`"),
        };
        // The heir depends on the members in the epoch of the change, so those of another epoch do not show it.
        if let Some(members) = members
            && members.epoch() == epoch
            && let Some(heir) = members.heir(&change)
        {
            let replica = members.standbys()[&heir];
            text += &format!("\nthe standby {heir}, which is the replica {replica}, takes its vote");
        }
    }
    text
}
