//! The condition messages for replicas that report a diverged state.

use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Returns a message about the replicas whose divergence is, or is not, `resolved`. It names the block and the key.
pub(super) fn diverged(service: &Service, observed: &Observed, resolved: bool) -> Option<String> {
    let found = observed.replicas().filter_map(|(ordinal, replica)| {
        let diverged = replica.diverged.as_ref().filter(|diverged| diverged.resolved == resolved)?;
        Some(format!("{}: {}", service.pod_name(ordinal), diverged.text))
    });
    let found: Vec<String> = found.collect();
    (!found.is_empty()).then(|| found.join("; "))
}
