//! Asks the replicas of a service's other sites for their status.

use std::collections::BTreeSet;

use futures::future::join_all;
use lockstep_types::ReplicaId;

use crate::cluster::link::classify;
use crate::cluster::replicas::{self, Link};
use crate::model::observed::Observed;
use crate::model::observed::sites::Sites;
use crate::model::observed::tls::Contact;
use crate::model::site::{Place, site_of};
use crate::model::validate::Service;

/// The words with which a failed handshake says that the other end's certificate has expired.
const EXPIRED: &str = "it or an intermediate CA expired";

/// Fills in `observed.sites`. The local replicas must have been `observed` before, as the
/// [decisions](crate::decide::sites) rely on that order.
pub async fn observe(service: &Service, observed: &mut Observed) {
    let Some(site) = &service.site else { return };
    let mut sites = Sites::default();
    for (ordinal, _) in observed.replicas() {
        if let Some(report) = observed.details.reports.get(&ordinal)
            && let Some(statement) = &report.site
        {
            sites.statements.insert(Place::Local(ordinal), statement.clone());
        }
    }

    let mut calls = Vec::new();
    for (pod, address) in site.remote_addresses() {
        // Another site is called only over TLS, which needs the operator's certificate.
        let Some(admin) = &observed.tls.admin else { break };
        let link = Link { address: address.clone(), certificates: Some(admin.clone()), token: None };
        calls.push(async move {
            let response = replicas::status(&link).await;
            // A client that signs needs the IP address of each replica that it may use.
            let resolved = if service.is_byzantine_site() && response.is_ok() { resolve(address).await } else { None };
            (pod, resolved.unwrap_or(link.address), response)
        });
    }

    let mut seen: BTreeSet<_> = observed.details.reports.values().map(|report| report.status.replica).collect();
    for (pod, address, response) in join_all(calls).await {
        match response {
            Ok(mut report) => {
                let id = report.status.replica;
                if service.is_byzantine_site() && is_elsewhere(service, observed, id, Place::Remote(pod)) {
                    continue;
                }
                if let Some(statement) = report.site.take() {
                    sites.statements.insert(Place::Remote(pod), statement);
                }
                // Two addresses may lead to the same pod, whose vote must count once.
                if !seen.insert(id) {
                    continue;
                }
                // `byzantine::examine` derives the facts from the full reports.
                if service.is_byzantine_site() {
                    observed.details.remote_reports.insert(pod, report.clone());
                }
                sites.replicas.insert(pod, replicas::replica(report));
                sites.addresses.insert(pod, address);
            }
            Err(error) if classify(&error.to_string()) == Contact::Rejected => {
                sites.rejected.insert(pod);
                if error.to_string().contains(EXPIRED) {
                    sites.expired.insert(pod);
                }
            }
            Err(_) => {}
        }
    }
    observed.sites = sites;
}

async fn resolve(address: &str) -> Option<String> {
    let mut resolved = tokio::net::lookup_host(address).await.ok()?;
    Some(resolved.next()?.to_string())
}

/// Returns true if a replica is known to be at another site than `place`. A faulty site could answer in its name.
fn is_elsewhere(service: &Service, observed: &Observed, id: ReplicaId, place: Place) -> bool {
    let is_local = observed.claims.values().any(|claim| claim.replica == Some(id));
    if is_local {
        return true;
    }
    let member = service.status.members.iter().find(|member| member.replica_id == id.to_string());
    let Some(recorded_pod) = member.and_then(|member| member.pod.as_deref()) else { return false };
    site_of(recorded_pod) != site_of(&service.place_name(place))
}
