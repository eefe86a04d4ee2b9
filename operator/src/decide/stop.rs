//! Decisions for a service with `spec.replicas: 0`.
//!
//! Stopping is not scaling. The StatefulSet shrinks to nothing at once, but no member is removed and no claim is
//! deleted, so the same replicas return when the service starts again.

use super::decision::Decision;
use super::wait::Wait;
use super::{readiness, volumes};
use crate::model::observed::Observed;

/// Returns the size of the StatefulSet. A claim that is being deleted lasts only as long as its pod, so the pods stay.
pub fn size(observed: &Observed) -> usize {
    if observed.deleting_claims().is_empty() { 0 } else { observed.size.unwrap_or(0) }
}

/// Returns the state of the stop. It never needs an action beyond resizing the StatefulSet.
pub fn next(observed: &Observed) -> Decision {
    if let Some(refusal) = volumes::deleting_claims(observed) {
        return Decision::Refuse(refusal);
    }
    let pods: Vec<_> =
        observed.pods.iter().map(|(ordinal, pod)| (*ordinal, readiness::is_stuck_terminating(pod))).collect();
    Decision::Wait(if pods.is_empty() { Wait::Stopped } else { Wait::Stopping(pods) })
}
