//! Makes a site known to the others, and shows them in the [`status`].
//!
//! The step exposes the local pods through their [`services`], and gives their replicas the site's
//! [statement](crate::decide::sites). Neither changes a member or a pod, and both must continue during a refusal.

mod services;
mod status;

use std::time::Duration;

use futures::future::join_all;

use crate::cluster::namespace::Cluster;
use crate::cluster::{replicas, report};
use crate::decide::{self, Decision};
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::stored::Stored;
pub use status::Progress;

/// The interval of reconciles. No watch event marks a change at another site.
const STEADY: Duration = Duration::from_secs(5);
/// The same while this site is changing.
const BUSY: Duration = Duration::from_secs(1);

/// Takes the next steps. Returns `None` if the spec has no site and nothing is left of one.
pub async fn step(
    cluster: &Cluster<'_>,
    observed: &Observed,
    decision: &Decision,
    stored: &Stored,
) -> Option<Progress> {
    let service = cluster.service;
    let has_announced = announce(cluster, observed, decision, stored).await;
    // `status.sites` outlives the field until the Services are gone.
    let has_leftovers = !service.status.sites.is_empty() || service.status.members.iter().any(status::is_remote);
    if service.site.is_none() && !has_leftovers {
        return None;
    }

    let failure =
        if decide::owns_objects(service, observed) { services::reconcile(cluster, observed).await.err() } else { None };
    let is_waiting = matches!(decision, Decision::Wait(wait) if !wait.expects_no_replicas());
    let is_busy = has_announced || is_waiting;
    Some(Progress { failure, now: report::now(), recheck: if is_busy { BUSY } else { STEADY } })
}

/// Updates the statement of each local replica. Returns true if one was outdated. A failure only makes the others wait.
async fn announce(cluster: &Cluster<'_>, observed: &Observed, decision: &Decision, stored: &Stored) -> bool {
    let Some(mut statement) = decide::sites::statement(cluster.service, observed, decision) else { return false };
    decide::stored::offer(cluster.service, observed, stored).write(&mut statement);
    let mut calls = Vec::new();
    for (ordinal, shown) in observed.sites.local_statements() {
        if *shown == statement {
            continue;
        }
        let Some(link) = observed.link(Place::Local(ordinal)) else { continue };
        let statement = statement.clone();
        calls.push(async move {
            if let Err(error) = replicas::announce(&link, statement).await {
                tracing::warn!(%error, address = %link.address, "failed to give a replica the statement of its site");
            }
        });
    }
    let was_outdated = !calls.is_empty();
    join_all(calls).await;
    was_outdated
}

#[cfg(test)]
mod tests;
