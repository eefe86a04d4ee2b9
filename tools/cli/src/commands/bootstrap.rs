//! `lockstep bootstrap`: makes empty replicas a new service, as the operator and `lockstep dev` do for theirs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use lockstep_client::{Credentials, genesis_to_json};
use lockstep_types::{FaultModel, Genesis, ReplicaId, ServiceId};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::CliError;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::connect::survey;
use crate::files::new_file::NewFile;
use crate::files::{keys, trust};
use crate::output::OutputOptions;
use crate::view::Row;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `bootstrap`.
#[derive(Debug, Args)]
pub struct BootstrapArgs {
    /// The directory in which to record the genesis. For a Byzantine service, it becomes the admin's credentials.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The state machine. With Wasm, deploy the code afterwards. Etcd needs the crash model.
    #[arg(long, default_value = Genesis::MACHINES[0], value_parser = Genesis::MACHINES, value_name = "NAME")]
    machine: String,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    pub(crate) token: TokenOptions,
    #[command(flatten)]
    output: OutputOptions,
}

/// Records a genesis and sends it to every replica. A repeated run sends the recorded one, because replicas that
/// received different ones could never form a service.
///
/// # Errors
/// Fails if a replica is unreachable or belongs to another service, or the directory is unusable.
pub async fn run(args: BootstrapArgs) -> Result<(), CliError> {
    let token = args.token.token()?;
    let rows = replicas(&args.service).await?;
    let file = args.directory.join(Credentials::GENESIS_FILE);
    let genesis = if file.exists() { trust::read_any(&file)? } else { record(&args, &rows, &file)? };
    let is_voter = |row: &Row| row.replica.is_some_and(|id| genesis.voters.contains(&id));
    if let Some(non_voter) = rows.iter().find(|row| !is_voter(row)) {
        return Err(CliError::Usage(format!(
            "{} is not a voter of the genesis in {}; use another directory for another service",
            non_voter.address,
            file.display()
        )));
    }

    for row in &rows {
        let admin = args.service.admin(&row.address, Some(&token)).map_err(CliError::failed)?;
        let sent = admin.with_timeout(args.service.timeout).genesis(&genesis).await;
        sent.map_err(|error| CliError::Failed(format!("{error}; fix that, and repeat this command")))?;
    }

    let Genesis { service, fault_model, machine, .. } = &genesis;
    args.output.output.print(
        format!("bootstrapped service {service} ({machine}, {fault_model}) on {} replicas", rows.len()).as_bytes(),
        &json!({"service": service.to_string(), "machine": machine, "faultModel": fault_model.to_string()}),
    )
}

/// Returns the status of each distinct replica at the endpoints. All of them must answer within the timeout, because an
/// init system reports a replica as started before it listens.
async fn replicas(service: &ServiceOptions) -> Result<Vec<Row>, CliError> {
    let deadline = Instant::now() + service.timeout;
    loop {
        let rows = query_all(service).await?;
        let first_failure = rows.iter().find_map(|row| Some((row, row.response.as_ref().err()?)));
        let Some((row, error)) = first_failure else {
            return Ok(rows);
        };
        if row.is_tls_failure || Instant::now() >= deadline {
            return Err(CliError::Failed(format!("every replica must be up, but {}: {error}", row.address)));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks each address for its status once. A replica that answers at several addresses gets one row.
async fn query_all(service: &ServiceOptions) -> Result<Vec<Row>, CliError> {
    let (addresses, mut rows) = survey::resolve(service).await?;
    for address in addresses {
        let (row, _) = survey::query(service.routes.clone(), address, survey::status_timeout(service)).await;
        let is_duplicate = row.replica.is_some() && rows.iter().any(|other| other.replica == row.replica);
        if !is_duplicate {
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Creates the genesis of the replicas in `rows`, and writes it to `file`.
fn record(args: &BootstrapArgs, rows: &[Row], file: &Path) -> Result<Genesis, CliError> {
    if let Some((row, service)) = rows.iter().find_map(|row| Some((row, row.status()?.service?))) {
        return Err(CliError::Usage(format!("{} already belongs to service {service}", row.address)));
    }
    let is_byzantine = rows.iter().any(|row| row.byzantine);
    if let Some(row) = rows.iter().find(|row| row.byzantine != is_byzantine) {
        return Err(CliError::Usage(format!("unlike the others, {} lacks --fault-model byzantine", row.address)));
    }
    if is_byzantine && args.machine == Genesis::ETCD {
        return Err(CliError::Usage(lockstep_api::rules::ETCD_CRASH_ONLY.1.to_owned()));
    }

    let fault_model = if is_byzantine { FaultModel::Byzantine } else { FaultModel::Crash };
    let voters = rows.iter().filter_map(|row| row.replica).collect();
    let mut genesis = unsealed_genesis(fault_model, voters, &args.machine, Genesis::SNAPSHOT_BYTES);
    genesis.validate().map_err(|error| CliError::Usage(format!("{error}; list all replicas in --endpoints")))?;

    keys::create_directory(&args.directory)?;
    if is_byzantine {
        genesis = keys::seal(genesis, &args.directory)?;
    }
    NewFile::reserve(file)?.write(&genesis_to_json(&genesis))?;
    Ok(genesis)
}

/// Returns a genesis with the default limits and a random service id. Sealing it replaces the id.
pub(super) fn unsealed_genesis(
    fault_model: FaultModel,
    voters: Vec<ReplicaId>,
    machine: &str,
    snapshot_bytes: u64,
) -> Genesis {
    Genesis {
        service: ServiceId::from_bytes(rand::random()),
        fault_model,
        voters,
        machine: machine.to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes,
    }
}
