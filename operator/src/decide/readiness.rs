//! Explains why pods are not ready.
//!
//! The explanations appear in the status, so they must stay the same for as long as the cause does. A replica's own
//! message contains changing figures, such as its lag, so the text is derived from its reason code instead.

use lockstep_types::NotReadyCode;

use super::liveness::is_connected_to_leader;
use super::text::{PodReasons, overdue_pod};
use super::volumes;
use crate::model::canary;
use crate::model::observed::{Observed, Pod};
use crate::model::problem::WHILE_AVAILABLE;
use crate::model::validate::Service;

/// Returns the ordinals within `spec.replicas` that fail `is_ready`, with their reasons.
pub fn not_ready(service: &Service, observed: &Observed, is_ready: impl Fn(usize) -> bool) -> PodReasons {
    (0..service.replicas)
        .filter(|ordinal| !is_ready(*ordinal))
        .map(|ordinal| (ordinal, why_not_ready(service, observed, ordinal)))
        .collect()
}

/// Returns the reason why the pod of this ordinal is not ready, or `None` if its replica considers itself ready.
pub fn why_not_ready(service: &Service, observed: &Observed, ordinal: usize) -> Option<String> {
    let Some(pod) = observed.pods.get(&ordinal) else { return Some("no pod yet".to_owned()) };
    if observed.strangers().any(|stranger| stranger == ordinal) {
        return Some("reports a wrong identity; once a quorum is ready, delete its claim and its pod".to_owned());
    }
    if pod.replica.is_none() && is_connected_to_leader(service, observed, ordinal) {
        return Some("unreachable from the operator, but connected to the leader".to_owned());
    }
    match (&pod.replica, &pod.stranded) {
        (None, Some(stranded)) => {
            Some(stranded.describe(service, ordinal, volumes::is_replaceable(service, observed, ordinal)))
        }
        _ if is_stuck_terminating(pod) => Some(overdue_pod(&service.pod_name(ordinal))),
        _ if pod.terminating => Some("terminating".to_owned()),
        (None, None) => Some(why_silent(service, observed, ordinal)),
        // A Byzantine replica that says so causes no refusal, so this is the only place for the remedy.
        (Some(replica), _) if replica.not_ready == Some(NotReadyCode::Retired) => {
            let cause = describe(NotReadyCode::Retired);
            Some(format!("{cause}; {WHILE_AVAILABLE}, replace it: {}", service.replace_command(ordinal)))
        }
        (Some(replica), _) => replica.not_ready.map(|code| describe(code).to_owned()),
    }
}

/// Returns the reason why the replica of a pod does not respond. A correction of the spec does not reach a held pod.
fn why_silent(service: &Service, observed: &Observed, ordinal: usize) -> String {
    let Some(stuck) = &observed.pods[&ordinal].stuck else { return "does not respond".to_owned() };
    let is_outdated = observed.outdated().contains(&ordinal);
    if is_outdated && canary::is_held_back(service, observed, ordinal) {
        return format!("{stuck}; to give it the template of the spec, remove spec.upgrade.canaryReplicas");
    }
    stuck.clone()
}

/// Returns true if the pod is long past its deletion deadline, which usually means that its node is down.
pub fn is_stuck_terminating(pod: &Pod) -> bool {
    pod.terminating && pod.overdue && pod.replica.is_none()
}

fn describe(code: NotReadyCode) -> &'static str {
    match code {
        NotReadyCode::NotBootstrapped => "has no genesis yet",
        NotReadyCode::Starting => "is loading its snapshot and log",
        NotReadyCode::Stopping => "is shutting down",
        NotReadyCode::Retired => "is retired because its data was rolled back",
        NotReadyCode::Unresponsive => "its consensus thread does not respond",
        NotReadyCode::Standby => "is a standby",
        NotReadyCode::Joining => "is joining the service",
        NotReadyCode::Removed => "was removed from the service",
        NotReadyCode::Diverged => "stopped applying blocks because its state may be wrong",
        NotReadyCode::RecoveringLog => "its log was damaged or copied, and is being recovered",
        NotReadyCode::DiskStalled => "a write to its disk is stalled",
        NotReadyCode::ViewStarting => "is the leader but has not committed a block in its view yet",
        NotReadyCode::NoLeader => "has no leader",
        NotReadyCode::Lagging => "lags behind the leader",
        NotReadyCode::ExecutionStalled => "is compiling the state machine's code, or cannot execute its log",
        // A replica of another release sent no code, or one that this operator does not know.
        _ => "is not ready, see `kubectl lockstep status`",
    }
}
