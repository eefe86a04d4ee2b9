//! `lockstep machine upload` and `lockstep machine activate`.

use std::path::PathBuf;

use clap::Args;
use lockstep_client::Deployment;
use lockstep_types::{CodeId, CodeLimits};
use serde_json::json;

use super::deploy::Deployer;
use super::{Operator, project};
use crate::CliError;
use crate::connect::kind::{Access, require_wasm};
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::connect::survey;
use crate::files::module::{self, Target};
use crate::output::Output;
use crate::output::progress::{self, ProgressBar};
use crate::view;

/// Arguments of `machine upload`.
#[derive(Debug, Args)]
pub struct UploadArgs {
    /// The module, which may be compressed with gzip. Defaults to that of the project in the current directory.
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Only store the code.
    #[arg(long, conflicts_with_all = ["steps", "memory"])]
    no_activate: bool,
    #[command(flatten)]
    pub(super) options: DeployOptions,
}

/// Arguments of `machine activate`.
#[derive(Debug, Args)]
pub struct ActivateArgs {
    /// The SHA-256 of stored code, or its first digits. `machine status` lists the stored code.
    #[arg(value_name = "SHA256")]
    code: String,
    #[command(flatten)]
    pub(super) options: DeployOptions,
}

/// The options of the commands that change a service's code.
#[derive(Debug, Args)]
pub struct DeployOptions {
    /// The steps that one request may take. Defaults to the current limit.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(CodeLimits::STEPS))]
    steps: Option<u64>,
    /// The memory of one instance, such as 128Mi. Defaults to the current limit.
    #[arg(long, value_name = "SIZE", value_parser = memory)]
    memory: Option<u64>,
    #[command(flatten)]
    pub(super) service: ServiceOptions,
    #[command(flatten)]
    pub(super) token: TokenOptions,
}

fn memory(text: &str) -> Result<u64, &'static str> {
    let mut limits = lockstep_api::resource::Limits::default();
    text.clone_into(&mut limits.memory);
    let bytes = limits.memory_bytes().ok().filter(|bytes| CodeLimits::MEMORY_BYTES.contains(bytes));
    bytes.ok_or("expected a size from 1Mi to 1Gi")
}

impl DeployOptions {
    /// Finds the replicas and the code that the service holds.
    async fn connect(&self, command: &str) -> Result<(Deployer, Deployment), CliError> {
        require_wasm(&self.service, command, Access::Write).await?;
        let rows = survey::survey_service(&self.service).await?;
        let admin = self.service.service_admin(&rows, || self.token.token())?;
        let deployment = view::machine(&rows).map(|machine| machine.deployment.clone()).unwrap_or_default();
        Ok((Deployer { admin }, deployment))
    }

    fn target(&self, id: CodeId, deployment: &Deployment) -> Target {
        let CodeLimits { steps, memory_bytes } = deployment.limits;
        let limits =
            CodeLimits { steps: self.steps.unwrap_or(steps), memory_bytes: self.memory.unwrap_or(memory_bytes) };
        Target { id, limits }
    }
}

/// Stores code, and activates it unless an operator does that.
///
/// # Errors
/// Fails if the file is not a state machine, or the upload or the activation fails.
pub async fn upload(args: UploadArgs, operator: Option<Operator>, output: Output) -> Result<(), CliError> {
    let sets_limits = args.options.steps.is_some() || args.options.memory.is_some();
    if operator.is_some() && sets_limits {
        return Err(CliError::Usage("the operator sets the limits; change spec.stateMachine.wasm.limits".to_owned()));
    }
    if args.no_activate && args.options.service.draft().is_some() {
        return Err(CliError::Usage("a proposal both uploads and activates code; remove --no-activate".to_owned()));
    }

    let path = match args.file {
        Some(file) => file,
        None => project::module_file()?,
    };
    let module = module::read(&path)?;
    let (deployer, deployment) = args.options.connect("machine upload").await?;
    let id = module.id();
    let activates = operator.is_none() && !args.no_activate;
    let spinner = progress::spinner(format!("uploading code {}", module::short(id)));
    if activates {
        deployer.deploy(&module, args.options.target(id, &deployment), notice(&spinner)).await?;
    } else {
        deployer.upload(&module).await?;
    }
    drop(spinner);

    let active = activates || deployment.active.is_some_and(|active| active.id == id);
    let next = match &operator {
        _ if active => "the code is active".to_owned(),
        Some(operator) => operator.next_step(id),
        None => format!("to activate it, run:\n  lockstep machine activate {}", module::short(id)),
    };
    let named = operator.and_then(|operator| operator.named).map(|named| named.to_string());
    let value = json!({"sha256": id.to_string(), "active": active, "resourceSha256": named});
    output.print(format!("uploaded {} as code {id}\n{next}", path.display()).as_bytes(), &value)
}

/// Activates stored code.
///
/// # Errors
/// Fails if the service does not have the code, the activation fails, or an operator manages the service.
pub async fn activate(args: ActivateArgs, operator: Option<Operator>, output: Output) -> Result<(), CliError> {
    let (deployer, deployment) = args.options.connect("machine activate").await?;
    let id = resolve(&args.code, &deployment)?;
    if let Some(operator) = operator {
        let command = operator.patch_command(id);
        return Err(CliError::Usage(format!(
            "the operator activates the code that the resource names; run: {command}"
        )));
    }
    let spinner = progress::spinner(format!("activating code {}", module::short(id)));
    if !deployer.activate(args.options.target(id, &deployment), notice(&spinner)).await? {
        return Err(CliError::Failed(format!("the service does not have code {id}; upload it")));
    }
    drop(spinner);
    output.print(format!("code {id} is active").as_bytes(), &json!({"sha256": id.to_string(), "active": true}))
}

/// Returns a function that shows a message in the spinner, or prints it if there is no terminal.
fn notice(spinner: &ProgressBar) -> impl Fn(String) {
    move |message| if spinner.is_hidden() { eprintln!("lockstep: {message}") } else { spinner.set_prefix(message) }
}

/// Expands the first digits of the hash of stored code.
fn resolve(prefix: &str, deployment: &Deployment) -> Result<CodeId, CliError> {
    if let Ok(id) = prefix.parse() {
        return Ok(id);
    }
    let stored = [deployment.active, deployment.previous, deployment.staged.map(|staged| staged.upload)];
    let mut ids: Vec<CodeId> = stored.into_iter().flatten().map(|code| code.id).collect();
    ids.retain(|id| !prefix.is_empty() && id.to_string().starts_with(&prefix.to_ascii_lowercase()));
    ids.dedup();
    match ids[..] {
        [id] => Ok(id),
        [] => {
            Err(CliError::Usage(format!("no stored code has a hash that starts with {prefix:?}; see `machine status`")))
        }
        _ => Err(CliError::Usage(format!("{prefix:?} matches several hashes; use a longer prefix"))),
    }
}
