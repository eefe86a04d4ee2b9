//! Decides how the operator connects to each pod: with its admin certificate, or in plaintext with the token.
//!
//! A pod with certificates gets TLS. The exception is an image of release 0.1.0, which ignores them. The operator
//! recognizes it by a status without TLS, and asks for that only while the service does not require TLS. An attacker on
//! the network can therefore neither obtain the token of such a service nor lower its mode.

use std::collections::BTreeMap;

use futures::future::join_all;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use lockstep_api::resource::TlsLevel;
use lockstep_client::StatusReport;
use lockstep_tls::Certificates;
use lockstep_types::FaultModel;

use crate::cluster::replicas::{self, Link};
use crate::model::observed::tls::{Contact, PodTls, Seen, TlsMode};
use crate::model::validate::Service;

/// Fetches the status of all replicas concurrently, and records in `seen` how each was reached. Omits those that do not
/// respond.
pub async fn contact_pods(
    service: &Service,
    addresses: &BTreeMap<usize, String>,
    seen: &mut Seen,
) -> BTreeMap<usize, StatusReport> {
    let admin = seen.admin.as_ref();
    let calls = seen.pods.iter_mut().map(async |(ordinal, pod)| {
        let (contact, report) = contact(service, addresses.get(ordinal)?, pod.mode.as_ref(), admin).await;
        pod.contact = contact;
        Some((*ordinal, report?))
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// Fetches one replica's status, first over TLS and then, if that is permitted, in plaintext.
async fn contact(
    service: &Service,
    address: &str,
    mode: Option<&TlsMode>,
    admin: Option<&Certificates>,
) -> (Contact, Option<StatusReport>) {
    let link = |certificates| Link { address: address.to_owned(), certificates, token: None };
    let failure = match (mode, admin) {
        (Some(_), Some(admin)) => match replicas::status(&link(Some(admin.clone()))).await {
            Ok(report) => return (Contact::Tls, Some(report)),
            Err(error) => classify(&error.to_string()),
        },
        (None, _) | (_, None) => Contact::Unknown,
    };

    let may_try_plaintext = mode.is_none_or(|mode| permits_old_image(service, mode));
    if may_try_plaintext && let Ok(report) = replicas::status(&link(None)).await {
        // A replica that reports TLS is no old image, so its plaintext answer does not replace the failed call.
        let is_plaintext = mode.is_none() || report.tls.is_none();
        if is_plaintext {
            return (Contact::Plaintext, Some(report));
        }
    }
    (failure, None)
}

/// Returns true if a pod with certificates may turn out to run an image that ignores them.
fn permits_old_image(service: &Service, mode: &TlsMode) -> bool {
    let is_required = service.status.tls.as_ref().is_some_and(|tls| tls.clients.max(tls.peers) == TlsLevel::Required);
    service.fault_model == FaultModel::Crash && !mode.clients_required && !is_required
}

/// Classifies a failure by its text. The result only selects a message for the status.
pub fn classify(error: &str) -> Contact {
    if error.contains("does not speak TLS") || error.contains("closed during the TLS handshake") {
        Contact::NoHandshake
    } else if lockstep_tls::is_certificate_refusal(error) || error.contains("TLS handshake failed") {
        Contact::Rejected
    } else {
        Contact::Unknown
    }
}

/// Reads the modes from the objects.
pub fn modes<'a>(set: Option<&StatefulSet>, pods: impl Iterator<Item = (usize, &'a Pod)>) -> Seen {
    let template = set.and_then(|set| TlsMode::read(set.spec.as_ref()?.template.spec.as_ref()?));
    let read = |pod: &Pod| PodTls { mode: pod.spec.as_ref().and_then(TlsMode::read), contact: Contact::Unknown };
    let pods = pods.map(|(ordinal, pod)| (ordinal, read(pod))).collect();
    Seen { has_set: set.is_some(), template, pods, admin: None }
}
