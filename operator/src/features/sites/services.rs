//! Keeps one Service for each local pod of a site.

use k8s_openapi::api::core::v1::Service as KubernetesService;
use kube::ResourceExt;
use kube::api::ListParams;

use crate::build::site::{SITE_OF, services};
use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::object::Ownership;
use crate::model::observed::Observed;
use crate::model::observed::tls::TlsMode;
use crate::model::problem::Problem;
use crate::model::validate::Service;

/// Creates, updates and deletes the Services.
pub async fn reconcile(cluster: &Cluster<'_>, observed: &Observed) -> Result<(), Problem> {
    let service = cluster.service;
    let wanted = wanted(service, observed);
    let labelled = ListParams::default().labels(&format!("{SITE_OF}={}", service.name));
    let listed = cluster.api::<KubernetesService>().list(&labelled).await;
    for found in listed.map_err(Error::kube("failed to list Services"))? {
        let is_ours = matches!(Ownership::of(service, &found.metadata), Ownership::Ours | Ownership::Orphan);
        let is_wanted = wanted.iter().any(|wanted| wanted.metadata.name == found.metadata.name);
        if is_ours && !is_wanted {
            cluster.delete::<KubernetesService>(&found.name_any()).await?;
        }
    }
    for wanted in wanted {
        cluster.keep_service(wanted, "spec.site").await?;
    }
    Ok(())
}

/// Returns the Services that should exist. There are none while a pod would let in callers without a certificate.
pub(super) fn wanted(service: &Service, observed: &Observed) -> Vec<KubernetesService> {
    let Some(site) = &service.site else { return Vec::new() };
    let requires_tls = |mode: &TlsMode| mode.clients_required && mode.peers_required;
    let template_is_safe = observed.tls.template.as_ref().is_none_or(requires_tls);
    let pods_are_safe =
        observed.tls.pods.values().all(|pod| pod.mode.as_ref().is_some_and(requires_tls) && !pod.is_plaintext());
    if !template_is_safe || !pods_are_safe {
        return Vec::new();
    }
    // A stopped site keeps them, because a new load balancer may get another address.
    let pods = if service.is_stopped() { usize::MAX } else { observed.size.unwrap_or(0).max(service.replicas) };
    services(service, site, pods)
}
