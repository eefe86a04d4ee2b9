//! `lockstep council found`: computes a genesis that names a council in place of an admin key.

use std::path::PathBuf;

use clap::Args;
use lockstep_client::genesis_to_json;
use lockstep_client::proof::AdminPin;
use lockstep_types::{FaultModel, ReplicaId};

use super::{Composition, words};
use crate::CliError;
use crate::commands::bootstrap::unsealed_genesis;
use crate::connect::credentials::not_byzantine;
use crate::files::resource::read_required;
use crate::output::print_raw;

/// Arguments of `council found`.
#[derive(Debug, Args)]
pub struct FoundArgs {
    /// The resource of the service, which decides its kind of state machine and its snapshots.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The ids of the first voters, each from the organisation that runs it.
    #[arg(long = "voter", value_name = "ID,...", required = true, value_delimiter = ',', value_parser = replica_id)]
    voters: Vec<ReplicaId>,
    #[command(flatten)]
    composition: Composition,
}

fn replica_id(text: &str) -> Result<ReplicaId, &'static str> {
    ReplicaId::parse(text.trim()).ok_or("expected 32 hexadecimal digits")
}

pub(super) fn found(FoundArgs { file, voters, composition }: &FoundArgs) -> Result<(), CliError> {
    let spec = read_required(file)?.spec;
    let council = composition.council()?;
    if spec.fault_model != lockstep_api::resource::FaultModel::Byzantine {
        return Err(not_byzantine("`council found`"));
    }
    let snapshot_bytes = spec.snapshots.every().map_err(CliError::Usage)?;
    let mut genesis =
        unsealed_genesis(FaultModel::Byzantine, voters.clone(), &spec.state_machine.builtin, snapshot_bytes);
    genesis.voters.sort();
    genesis.validate().map_err(|error| CliError::Usage(format!("--voter: {error}")))?;
    let genesis = if spec.restore.is_some() {
        eprintln!("the resource has spec.restore, so the service takes no call until its council has restored a state");
        AdminPin::seal_for_restore(genesis, &council)
    } else {
        AdminPin::seal_jointly(genesis, &council)
    };
    eprintln!("this is the genesis of service {}, in which {}", genesis.service, words::council(&council));
    eprintln!(
        "no member has proved that it holds its key; once the service runs, seat the council with `lockstep council \
         propose FILE -- council set`, which collects the proofs"
    );
    print_raw(genesis_to_json(&genesis).as_bytes())
}
