//! Reports how the voters are [`spread`] over nodes and zones, and moves the [`leader`] to the preferred zone.
//!
//! Each has a condition of its own. Neither makes a service degraded, because it serves its clients all the same.

mod leader;
mod spread;

use std::collections::BTreeSet;
use std::time::Instant;

use futures::future::join_all;
use lockstep_api::reason::Reason;
use lockstep_api::resource::ReplicatedService;

use crate::cluster::context::Context;
use crate::cluster::{replicas, report};
use crate::conditions::{Draft, Report};
use crate::model::node::Nodes;
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::validate::Service;
use leader::Plan;
pub use leader::TransferBackoff;

/// The result of a step.
pub struct Placement {
    nodes: Nodes,
    /// `None` without a preferred zone.
    leader: Option<Plan>,
}

impl Report for Placement {
    fn write(&self, draft: &mut Draft<'_>) {
        spread::write(&self.nodes, draft);
        self.leader.write(draft);
    }
}

/// Looks up the pods' nodes, and transfers leadership if that is due. `is_idle` is true if the operator has nothing
/// else to do for the service.
pub async fn step(
    context: &Context,
    resource: &ReplicatedService,
    service: &Service,
    observed: &Observed,
    is_idle: bool,
    backoff: &mut TransferBackoff,
    now: Instant,
) -> Placement {
    // Retries would delay the action of this reconcile.
    let cache = &context.nodes;
    let client = &context.no_retry;
    let names: BTreeSet<&str> = observed.pods.keys().filter_map(|ordinal| node_name(observed, *ordinal)).collect();
    let reads: Vec<_> = names.iter().map(|name| cache.get(client, name, now)).collect();
    let found = join_all(reads).await;
    let mut nodes: Nodes = names.into_iter().map(str::to_owned).zip(found).collect();

    backoff.track(service, observed, &nodes, is_idle, now);
    let mut plan = leader::plan(service, observed, &nodes, backoff, now);
    if matches!(plan, Some(Plan::Transfer { .. })) {
        // A drain may have started since the nodes were cached.
        for (name, node) in &mut nodes {
            *node = cache.read(client, name, now).await;
        }
        plan = leader::plan(service, observed, &nodes, backoff, now);
    }
    if let Some(Plan::Transfer { from, to, target }) = plan
        && let Some(link) = observed.link(Place::Local(from))
    {
        let from = service.pod_name(from);
        let to = service.pod_name(to);
        let result = replicas::hand_over(&link, target).await;
        if result.is_ok() {
            let note = format!("asked {from} to transfer leadership to {to}, which is in the preferred zone");
            report::routine(context, resource, Reason::LeaderMoved, &note).await;
        }
        backoff.attempted(result.err().map(|error| format!("{from} did not transfer leadership to {to}: {error}")));
    }
    Placement { nodes, leader: plan }
}

/// Returns the name of a pod's node, once the pod is scheduled.
fn node_name(observed: &Observed, ordinal: usize) -> Option<&str> {
    observed.details.pods.get(&ordinal)?.spec.as_ref()?.node_name.as_deref()
}

#[cfg(test)]
mod tests;
