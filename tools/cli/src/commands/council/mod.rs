//! `lockstep council`: governs a Byzantine service with a threshold of keys.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `file` | The file in which a proposal travels between the members |
//! | `found` | Computes the genesis of a service that has a council from the start |
//! | `words` | Says what a request does |
//! | `difference` | Says how a new council differs from the present one |
//! | `possession` | Checks that the members of a new council hold their keys |
//! | `withdrawal` | The proposal that voids another one |
//! | `propose` | Turns an ordinary command into a proposal |
//! | `approve` | Checks and signs a proposal offline |
//! | `submit` | Has a proposal passed and executed |

mod approve;
mod difference;
mod file;
mod found;
mod possession;
mod propose;
mod submit;
mod withdrawal;
mod words;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lockstep_client::proof::{AdminPin, PublicKey, Signer, proposal_digest};
use lockstep_client::{SignedAdmin, SignedAdminError};
use lockstep_types::FailureCode;
use lockstep_types::council::{Council, CouncilStatus, Member, Resolution};
use serde_json::{Value, json};

use self::file::ProposalFile;
pub use self::propose::{ProposeArgs, propose};
use super::key::public_key;
use crate::CliError;
use crate::connect::credentials;
use crate::connect::options::ServiceOptions;
use crate::connect::survey;
use crate::output::{Output, OutputOptions, confirm};

/// Arguments of `council`.
#[derive(Debug, Args)]
pub struct CouncilArgs {
    #[command(flatten)]
    pub(crate) output: OutputOptions,
    #[command(subcommand)]
    pub(crate) command: CouncilCommand,
}

/// The subcommands of `council`.
#[derive(Debug, Subcommand)]
pub enum CouncilCommand {
    /// Print the genesis of a service that has a council from the start, and never an admin key.
    ///
    /// It needs no connection. The same voters, members and resource yield the same genesis, so each organisation can
    /// compute it for itself. Once the service runs, one member proposes `council set` with the same members.
    #[command(after_help = "\
Example:
  lockstep council found ledger.yaml --threshold 2 --member ada=ada --member bo=bo --member cy=cy \
--voter 0a35ce0aada1d906f9c2063ce6b53531,2009d709977b09952b9a634d247ab54a,\
5efa33484c48d9c5fa167398417e55cb,fd4cb133d0377d9ebd672a7fe9fc37cb")]
    Found(found::FoundArgs),
    /// Replace the admin key with a council. This cannot be undone.
    ///
    /// Put `council propose FILE --` before this command, so that the members prove that they hold their keys. That
    /// also changes an existing council. The admin key remains as an ordinary client key.
    #[command(
        after_help = "Example:\n  lockstep council set --threshold 2 --member ada=ada --member bo=bo --member cy=cy"
    )]
    Set(SetArgs),
    /// Print the members, the threshold and the last proposals that have passed, with who approved them.
    #[command(after_help = "Example:\n  lockstep council status")]
    Status(StatusArgs),
    /// Write what an admin command would do into a proposal, or add it to one that has no approval yet.
    ///
    /// The command is one of `key`, `members`, `machine`, `quota`, `outbox`, `state`, `timers`, `schedules`, `call`,
    /// `council set`, `backup restore` and `recover`. No admin request is sent.
    #[command(after_help = "\
Examples:
  lockstep council propose keys.json -- key add app
  lockstep council propose upgrade.json --expires 72h -- machine upload orders.wasm
  lockstep council propose withdrawal.json --withdraw 3")]
    Propose(ProposeArgs),
    /// Print a proposal in plain words. It needs no connection.
    #[command(after_help = "Example:\n  lockstep council show keys.json")]
    Show {
        /// The proposal.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Print a proposal, and add your signature to it. It needs no connection.
    #[command(after_help = "Example:\n  lockstep council approve keys.json --key ada")]
    Approve(approve::ApproveArgs),
    /// Submit an approved proposal, and execute it. Any client key may do that.
    ///
    /// Repeat the command to continue after an interruption. Exits with 3 if the service refuses the proposal.
    #[command(after_help = "Example:\n  lockstep council submit keys.json")]
    Submit(submit::SubmitArgs),
}

/// The options that describe a council.
#[derive(Debug, Args)]
struct Composition {
    /// A member's name, and its public key or credentials directory. Repeat the option for each member.
    #[arg(long = "member", value_name = "NAME=KEY", required = true)]
    members: Vec<String>,
    /// The number of members that must approve a proposal.
    #[arg(long, value_name = "COUNT")]
    threshold: u8,
}

impl Composition {
    /// Returns the council. The order of the options does not matter.
    fn council(&self) -> Result<Council, CliError> {
        let member = |text: &String| {
            let Some((name, key)) = text.split_once('=') else {
                return Err(CliError::Usage("--member takes NAME=KEY".to_owned()));
            };
            let key = public_key(key).map_err(|error| CliError::Usage(format!("--member {name:?}: {error}")))?;
            Ok(Member::new(name, key.0))
        };
        let mut members = self.members.iter().map(member).collect::<Result<Vec<_>, _>>()?;
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let council = Council::new(members, self.threshold).map_err(|rule| CliError::Usage(rule.to_owned()))?;
        possession::check_keys(&council)?;
        Ok(council)
    }
}

/// Arguments of `council set`.
#[derive(Debug, Args)]
pub struct SetArgs {
    #[command(flatten)]
    composition: Composition,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    service: ServiceOptions,
}

/// Arguments of `council status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// The number of proposals to print.
    #[arg(long, value_name = "COUNT", default_value = "10")]
    last: u64,
    #[command(flatten)]
    service: ServiceOptions,
}

impl CouncilArgs {
    pub(crate) fn service_mut(&mut self) -> Option<&mut ServiceOptions> {
        match &mut self.command {
            CouncilCommand::Set(SetArgs { service, .. })
            | CouncilCommand::Status(StatusArgs { service, .. })
            | CouncilCommand::Propose(ProposeArgs { service, .. })
            | CouncilCommand::Submit(submit::SubmitArgs { service, .. }) => Some(service),
            CouncilCommand::Found(_) | CouncilCommand::Show { .. } | CouncilCommand::Approve(_) => None,
        }
    }
}

/// Runs one `council` command. For [`propose`], the caller has to supply the command that is proposed.
///
/// # Errors
/// Fails if a file is unusable, or the service refuses the request.
pub async fn run(CouncilArgs { output: OutputOptions { output }, command }: CouncilArgs) -> Result<(), CliError> {
    match command {
        CouncilCommand::Found(args) => found::found(&args),
        CouncilCommand::Set(args) => set(args, output).await,
        CouncilCommand::Status(args) => status(&args, output).await,
        CouncilCommand::Show { file } => print_proposal(&ProposalFile::read(&file)?, output, ""),
        CouncilCommand::Approve(args) => approve::sign(&args, output).await,
        CouncilCommand::Submit(args) => submit::submit(&args, output).await,
        CouncilCommand::Propose(_) => Err(CliError::Usage("a proposal cannot contain another one".to_owned())),
    }
}

async fn connect(service: &ServiceOptions) -> Result<SignedAdmin, CliError> {
    if let Some(admin) = service.signed_admin()? {
        return Ok(admin);
    }
    let is_byzantine = survey::survey_service(service).await?.iter().any(|row| row.byzantine);
    if is_byzantine { Err(credentials::missing()) } else { Err(credentials::not_byzantine("`council`")) }
}

async fn set(SetArgs { composition, yes, service }: SetArgs, output: Output) -> Result<(), CliError> {
    let council = composition.council()?;
    let admin = connect(&service).await?;
    let text = words::council(&council);

    let present = read_status(&admin).await?.council;
    if present.as_ref() == Some(&council) {
        return output.print(text.as_bytes(), &council_value(&council));
    }
    // A draft only records the request. A council refuses it, and says how to propose it.
    if service.draft().is_some() || present.is_some() {
        admin.set_council(council.clone()).await.map_err(CliError::failed)?;
        return output.print(text.as_bytes(), &council_value(&council));
    }

    let own_key = own_key(&service)?;
    check_may_seat(&admin, own_key, &council)?;
    let unproven = possession::describe_unproven(&council, &[own_key.0]);
    if let Some(unproven) = &unproven {
        eprintln!(
            "lockstep: warning: {unproven}\nto collect the proofs, put `council propose FILE --` before `council set`"
        );
    }
    if !yes && !is_founded_by(&admin, &council) {
        let question = format!("{text}\nThe admin key loses its rights for ever. Give them to this council?");
        confirm(&question, "the council").await?;
    } else if !yes && unproven.is_some() {
        possession::ask_on_terminal().await?;
    }
    seat(&admin, own_key, &council, output).await
}

fn own_key(service: &ServiceOptions) -> Result<PublicKey, CliError> {
    let credentials = service.credentials.as_ref().ok_or_else(credentials::missing)?;
    Ok(credentials.key().public_key())
}

/// Returns the council and its last resolution, or neither if the service refuses to say.
///
/// No key may read a service before its founding council is seated. So a refusal does not end the command here, and
/// [`check_may_seat`] finds out whether the key has another reason to be refused.
async fn read_status(admin: &SignedAdmin) -> Result<CouncilStatus, CliError> {
    match admin.council(0).await {
        Err(SignedAdminError::Failed(failure)) if failure.code == FailureCode::NotAuthorized => {
            Ok(CouncilStatus::default())
        }
        status => status.map_err(CliError::failed),
    }
}

/// Returns true if the genesis names this council in place of an admin key.
fn is_founded_by(admin: &SignedAdmin, council: &Council) -> bool {
    AdminPin::of(admin.genesis()).is_some_and(|pin| pin.names(council))
}

/// Fails unless the service would accept its first council from this key.
fn check_may_seat(admin: &SignedAdmin, key: PublicKey, council: &Council) -> Result<(), CliError> {
    let is_admin = AdminPin::of(admin.genesis()).is_some_and(|pin| pin.matches(&key));
    let is_founder = is_founded_by(admin, council) && council.member(&key.0).is_some();
    if is_admin || is_founder {
        return Ok(());
    }
    Err(CliError::Failed(format!(
        "the key {key} is not authorized to set this council: the first one needs the admin key, or else it must be \
         the one that the genesis names, and needs the key of a member"
    )))
}

/// Gives the service its first council.
async fn seat(admin: &SignedAdmin, own_key: PublicKey, council: &Council, output: Output) -> Result<(), CliError> {
    if !is_founded_by(admin, council) {
        // The operator and `lockstep dev` need a key with which to read the service.
        admin.add_client_key(own_key).await.map_err(CliError::failed)?;
    }
    admin.set_council(council.clone()).await.map_err(CliError::failed)?;
    output.print(words::council(council).as_bytes(), &council_value(council))
}

fn council_value(council: &Council) -> Value {
    let member = |member: &Member| json!({"name": member.name, "key": PublicKey(member.key).to_string()});
    json!({"threshold": council.threshold(), "members": council.members().iter().map(member).collect::<Vec<_>>()})
}

async fn status(args: &StatusArgs, output: Output) -> Result<(), CliError> {
    let admin = connect(&args.service).await?;
    let status = admin.council(0).await.map_err(CliError::failed)?;
    let Some(council) = &status.council else {
        let value = json!({"council": null, "proposals": []});
        return output.print(b"the service has no council; its admin key governs it", &value);
    };

    let mut text = words::council(council);
    let mut proposals = Vec::new();
    let first_shown = status.passed.saturating_sub(args.last) + 1;
    for number in first_shown..=status.passed {
        let resolution = admin.council(number).await.map_err(CliError::failed)?.resolution;
        let resolution = resolution.ok_or_else(|| CliError::Failed(format!("the service lacks proposal {number}")))?;
        text += &format!("\n\n{}", words::resolution(&resolution));
        proposals.push(resolution_value(&resolution));
    }
    output.print(text.as_bytes(), &json!({"council": council_value(council), "proposals": proposals}))
}

fn resolution_value(Resolution { proposal, approvals, height, time, done, .. }: &Resolution) -> Value {
    let approvals = approvals.iter().map(|(name, approval)| {
        json!({"name": name, "key": PublicKey(approval.key).to_string(), "signature": hex::encode(approval.signature)})
    });
    json!({
        "number": proposal.number,
        "digest": hex::encode(proposal_digest(proposal).as_bytes()),
        "height": height.get(),
        "time": words::time(*time),
        "requests": proposal.steps.iter().map(words::step).collect::<Vec<_>>(),
        "done": done,
        "approvals": approvals.collect::<Vec<_>>(),
    })
}

fn print_proposal(file: &ProposalFile, output: Output, note: &str) -> Result<(), CliError> {
    let value = json!({
        "service": file.proposal.service.to_string(),
        "number": file.proposal.number,
        "expires": words::time(file.proposal.expires),
        "digest": hex::encode(proposal_digest(&file.proposal).as_bytes()),
        "changes": file.changes,
        "approvals": file.approvals.iter().map(|approval| PublicKey(approval.key).to_string()).collect::<Vec<_>>(),
    });
    output.print(format!("{}{note}", words::proposal(file)).as_bytes(), &value)
}
