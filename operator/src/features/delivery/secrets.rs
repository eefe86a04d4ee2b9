//! Decides which of the destinations' Secrets the worker gets. Each must give its [`consent`].

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Secret;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{DELIVERY_FOR_LABEL, Destination};

use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::consent;
use crate::model::problem::Problem;

/// Returns the names of the Secrets to mount, and one problem for all others.
pub async fn check<'a>(cluster: &Cluster<'a>) -> Result<(Vec<&'a str>, Option<Problem>), Error> {
    let service = cluster.service;
    let mut usable = vec![];
    let mut unusable = BTreeSet::new();
    let names: BTreeSet<_> = service.destinations.iter().flat_map(Destination::secrets).collect();
    for name in names {
        let secret = cluster.get::<Secret>(name).await?.unwrap_or_default();
        if consent::is_given(&service.name, &secret.metadata) && secret.data.is_some_and(|data| !data.is_empty()) {
            usable.push(name);
        } else {
            unusable.insert(name);
        }
    }

    let needs_unusable = |destination: &&Destination| destination.secrets().any(|name| unusable.contains(name));
    let held = service.destinations.iter().filter(needs_unusable);
    let held = held.map(|destination| destination.name.as_str()).collect::<Vec<_>>().join(", ");
    // The message does not tell the cases apart, so that it reveals nothing about other people's Secrets.
    let message = format!(
        "the messages to {held} wait for a Secret that is missing, empty or not labelled; create it, and run: kubectl \
         label secret {} {DELIVERY_FOR_LABEL}={} -n {}",
        Vec::from_iter(unusable).join(" "),
        service.name,
        service.namespace
    );
    Ok((usable, (!held.is_empty()).then_some(Problem { reason: Reason::DestinationSecretUnusable, message })))
}
