//! `Admin.ActivateCode`, which makes the members compile stored code and then commits its activation.
//!
//! A replica that reaches an activation without the compiled code stalls until it has compiled it. Waiting for the
//! voters first keeps the service available, and keeps code that does not compile out of the log's path. The wait is
//! not needed for safety.

use std::time::Duration;

use lockstep_replica_ingress::admin::{Admin, Compilation, Readiness};
use lockstep_replica_ingress::control::LEVEL_TOO_LOW;
use lockstep_types::{CodeId, CodeLimits, Command, FailedMigration, FailureCode, FeatureLevel, Outcome, Slot};
use lockstep_wire::machine::code_id;
use lockstep_wire::v1;
use lockstep_wire::v1::activate_code_response::State;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// The time for which one call waits for the compilers.
const COMPILE_WAIT: Duration = Duration::from_secs(2);
/// The pause between two rounds of questions to the members.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for reading the deployment.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for committing the activation, which includes its migration.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn activate(
    admin: Admin<'_>,
    request: v1::ActivateCodeRequest,
) -> Result<v1::ActivateCodeResponse, Status> {
    let id = code_id("sha256", &request.sha256)?;
    let limits = checked_limits(request.limits.unwrap_or_default())?;
    let view = admin.view(READ_TIMEOUT).await?;
    let deployment = &view.status().deployment;
    let is_active = deployment.active.is_some_and(|active| active.id == id);
    if is_active && deployment.limits == limits {
        return Ok(response(State::Active, String::new()));
    }
    if deployment.stored(id).is_none() {
        return Ok(not_stored(id));
    }
    if let Some(obstacle) = prepare(admin, id, limits).await? {
        return Ok(obstacle);
    }

    let required_level = admin.operations().required_level(id);
    if view.status().feature_level < required_level {
        let is_raised = admin.raise_level(required_level, READ_TIMEOUT).await?;
        if !is_raised {
            return Ok(response(State::Compiling, LEVEL_TOO_LOW.to_owned()));
        }
    }
    if view.status().feature_level < FeatureLevel::START_CHECK && limits.are_tight(deployment.limits) {
        // That level checks whether the code can start. Without it, the activation proceeds as in earlier releases.
        admin.raise_level(FeatureLevel::START_CHECK, READ_TIMEOUT).await?;
    }

    let command = Command::ActivateCode { id, limits, expected_version: deployment.version };
    let outcome = admin.commit(&command, COMMIT_TIMEOUT).await?;
    // Without a snapshot, every restart would need the replaced code again to replay the log. A failure only costs
    // that time.
    let _ = admin.commit(&Command::Snapshot, READ_TIMEOUT).await;
    // A follower learns the outcome before it applies the block, and the caller may ask for its status next.
    let _ = admin.view(READ_TIMEOUT).await;
    match outcome {
        Outcome::Replied { .. } => Ok(response(State::Active, String::new())),
        Outcome::Failed { failure } => match failure.code {
            FailureCode::NoCode => Ok(not_stored(id)),
            FailureCode::Busy => Ok(response(State::Compiling, "the service is busy; repeat the call".to_owned())),
            FailureCode::Conflict => Err(Status::aborted("other code was activated in the meantime; check the status")),
            _ => Ok(response(State::MigrationFailed, FailedMigration::explain(&failure))),
        },
        outcome => Err(Status::internal(format!("unexpected outcome: {outcome}"))),
    }
}

fn checked_limits(limits: v1::CodeLimits) -> Result<CodeLimits, Status> {
    let limits = CodeLimits::from(limits);
    for (field, value, range) in
        [("steps", limits.steps, CodeLimits::STEPS), ("memory_bytes", limits.memory_bytes, CodeLimits::MEMORY_BYTES)]
    {
        if !range.contains(&value) {
            let (least, most) = range.into_inner();
            return Err(Status::invalid_argument(format!("limits.{field} is {value}; it must be {least} to {most}")));
        }
    }
    Ok(limits)
}

/// Makes the members compile the code, and waits for a short time until it may be activated. Returns any obstacle.
async fn prepare(admin: Admin<'_>, id: CodeId, limits: CodeLimits) -> Result<Option<v1::ActivateCodeResponse>, Status> {
    let deadline = Instant::now() + COMPILE_WAIT;
    loop {
        let Compilation { own, voters, quorum } = admin.operations().compile_code(id, limits).await?;
        let Err(obstacle) = decide(&own, &voters, quorum) else { return Ok(None) };
        let keeps_waiting = obstacle.state() == State::Compiling && Instant::now() < deadline;
        if !keeps_waiting {
            return Ok(Some(obstacle));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Decides whether the activation may be proposed. `own` describes this replica, which may be a standby.
fn decide(
    own: &(Slot, Readiness),
    voters: &[(Slot, Readiness)],
    quorum: usize,
) -> Result<(), v1::ActivateCodeResponse> {
    let (own_slot, _) = own;
    let is_voter = voters.iter().any(|(slot, _)| slot == own_slot);
    let standby = if is_voter { None } else { Some(own) };

    let mut waiting = Vec::new();
    let mut unreachable = Vec::new();
    for (slot, readiness) in voters.iter().chain(standby) {
        match readiness {
            Readiness::Ready => {}
            Readiness::Compiling => waiting.push(format!("{slot} is compiling the code")),
            Readiness::NotStored => waiting.push(format!("{slot} has not received the code yet")),
            Readiness::Unreachable => unreachable.push(format!("{slot} is unavailable")),
            Readiness::Failed(reason) => {
                return Err(response(State::CompilationFailed, format!("{slot} cannot run the code: {reason}")));
            }
        }
    }

    // An unreachable member delays the activation only if the ready voters do not form a quorum.
    let ready_voters = voters.iter().filter(|(_, readiness)| *readiness == Readiness::Ready).count();
    if ready_voters < quorum {
        waiting.extend(unreachable);
    }
    if waiting.is_empty() { Ok(()) } else { Err(response(State::Compiling, waiting.join("; "))) }
}

fn not_stored(id: CodeId) -> v1::ActivateCodeResponse {
    response(State::NotStored, format!("the service does not have the code with the SHA-256 {id}; upload it"))
}

fn response(state: State, message: String) -> v1::ActivateCodeResponse {
    v1::ActivateCodeResponse { state: state.into(), message }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Readiness::{Compiling, Failed, NotStored, Ready, Unreachable};

    /// Returns the obstacle that a standby in the state `own` reports for three voters.
    fn obstacle(own: Readiness, voters: [Readiness; 3]) -> Option<(State, String)> {
        let voters: Vec<_> = (1..).map(Slot::new).zip(voters).collect();
        decide(&(Slot::new(4), own), &voters, 2).err().map(|obstacle| (obstacle.state(), obstacle.message))
    }

    fn waits(message: &str) -> Option<(State, String)> {
        Some((State::Compiling, message.to_owned()))
    }

    #[test]
    fn activation_needs_a_ready_quorum() {
        assert_eq!(obstacle(Ready, [Ready, Ready, Unreachable]), None);
        assert_eq!(obstacle(Ready, [Ready, Unreachable, Unreachable]), waits("r2 is unavailable; r3 is unavailable"));
    }

    #[test]
    fn activation_waits_for_every_reachable_voter_and_for_this_replica() {
        assert_eq!(obstacle(Ready, [Ready, Ready, Compiling]), waits("r3 is compiling the code"));
        assert_eq!(obstacle(Ready, [Ready, NotStored, Ready]), waits("r2 has not received the code yet"));
        assert_eq!(obstacle(Compiling, [Ready, Ready, Ready]), waits("r4 is compiling the code"));
    }

    #[test]
    fn one_failed_voter_prevents_the_activation() {
        let failed = Some((State::CompilationFailed, "r3 cannot run the code: out of memory".to_owned()));
        assert_eq!(obstacle(Ready, [Compiling, Ready, Failed("out of memory".to_owned())]), failed);
    }
}
