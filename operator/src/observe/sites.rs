//! Asks the replicas of a service's other sites for their status.

use std::collections::BTreeSet;

use futures::future::join_all;

use crate::cluster::link::classify;
use crate::cluster::replicas::{self, Link};
use crate::model::observed::Observed;
use crate::model::observed::sites::Sites;
use crate::model::observed::tls::Contact;
use crate::model::site::Site;

/// The local replicas must have been `observed` before, as the [decisions](crate::decide::sites) rely on that order.
pub async fn observe(site: &Site, observed: &Observed) -> Sites {
    let local = observed.replicas().map(|(ordinal, _)| ordinal);
    let local = local.filter_map(|ordinal| Some((ordinal, observed.details.reports.get(&ordinal)?.site.clone()?)));
    let mut sites = Sites { statements: local.collect(), ..Sites::default() };
    let Some(admin) = &observed.tls.admin else { return sites };
    let mut calls = Vec::new();
    for (place, address) in site.remote_addresses() {
        let link = Link { address: address.clone(), certificates: Some(admin.clone()), token: None };
        calls.push(async move { (place, link.address.clone(), replicas::status(&link).await) });
    }
    let mut seen: BTreeSet<_> = observed.details.reports.values().map(|report| report.status.replica).collect();
    for (place, address, response) in join_all(calls).await {
        match response {
            Ok(mut report) => {
                sites.statements.extend(report.site.take().map(|statement| (place, statement)));
                // Two addresses may lead to the same pod, whose vote must count once.
                if seen.insert(report.status.replica) {
                    sites.replicas.insert(place, replicas::replica(report));
                    sites.addresses.insert(place, address);
                }
            }
            Err(error) if classify(&error.to_string()) == Contact::Rejected => {
                sites.rejected.insert(place);
            }
            Err(_) => {}
        }
    }
    sites
}
