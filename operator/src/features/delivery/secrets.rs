//! Decides which of the destinations' Secrets the worker gets. Each must give its [`consent`].

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Secret;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{DELIVERY_FOR_LABEL, Destination};

use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::consent;
use crate::model::problem::Problem;

/// The result of a [`check`].
pub struct Checked<'a> {
    /// The names of the Secrets to mount.
    pub mounted: Vec<&'a str>,
    /// The destinations that lack one of their Secrets.
    pub waiting: Vec<String>,
    /// One problem for all of those.
    pub problem: Option<Problem>,
}

/// Reads the Secrets of all destinations.
pub async fn check<'a>(cluster: &Cluster<'a>) -> Result<Checked<'a>, Error> {
    let service = cluster.service;
    let mut mounted = vec![];
    let mut unusable = BTreeSet::new();
    let names: BTreeSet<_> = service.destinations.iter().flat_map(Destination::secrets).collect();
    for name in names {
        let secret = cluster.get::<Secret>(name).await?.unwrap_or_default();
        // An empty Secret is mounted too, because a change of the mounts restarts the worker.
        let has_consent = consent::is_given(&service.name, &secret.metadata);
        if has_consent {
            mounted.push(name);
        }
        if !has_consent || secret.data.is_none_or(|data| data.is_empty()) {
            unusable.insert(name);
        }
    }

    let needs_unusable = |destination: &&Destination| destination.secrets().any(|name| unusable.contains(name));
    let held = service.destinations.iter().filter(needs_unusable);
    let waiting: Vec<String> = held.map(|destination| destination.name.clone()).collect();
    let held = waiting.join(", ");
    // The message does not tell the cases apart, so that it reveals nothing about other people's Secrets.
    let message = format!(
        "the messages to {held} wait for a Secret that is missing, empty or not labelled; create it, and run: kubectl \
         label secret {} {DELIVERY_FOR_LABEL}={} -n {}",
        Vec::from_iter(unusable).join(" "),
        service.name,
        service.namespace
    );
    let problem = (!waiting.is_empty()).then_some(Problem { reason: Reason::DestinationSecretUnusable, message });
    Ok(Checked { mounted, waiting, problem })
}
