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
use lockstep_client::{AdminClient, AdminError, Routes, StatusReport};
use lockstep_tls::Certificates;
use lockstep_types::FaultModel;

use crate::build::TlsMode;
use crate::observed::{Observed, Token};
use crate::replicas;
use crate::validate::Service;

/// What one reconcile observed about TLS.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Seen {
    /// True if the StatefulSet exists.
    pub has_set: bool,
    /// The mode of its template.
    pub template: Option<TlsMode>,
    /// The pods that it controls or will adopt, by ordinal.
    pub pods: BTreeMap<usize, PodTls>,
    /// The operator's certificate.
    pub admin: Option<Certificates>,
}

/// One pod's use of TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodTls {
    /// The mode in its spec. `None` if it has no certificates.
    pub mode: Option<TlsMode>,
    /// The result of the status call.
    pub contact: Contact,
}

/// The result of a status call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// The replica was not called, or did not respond.
    Unknown,
    /// It responded over TLS.
    Tls,
    /// It responded in plaintext, and has no TLS.
    Plaintext,
    /// One end rejected the other's certificate.
    Rejected,
    /// It accepted the connection, but did not complete a handshake.
    NoHandshake,
}

impl PodTls {
    /// Returns true if the pod has no certificates, or ignores them.
    pub fn is_plaintext(&self) -> bool {
        self.mode.is_none() || self.contact == Contact::Plaintext
    }
}

impl Seen {
    /// Reads the modes from the objects.
    pub fn read<'a>(set: Option<&StatefulSet>, pods: impl Iterator<Item = (usize, &'a Pod)>) -> Self {
        let template = set.and_then(|set| TlsMode::read(set.spec.as_ref()?.template.spec.as_ref()?));
        let read = |pod: &Pod| PodTls { mode: pod.spec.as_ref().and_then(TlsMode::read), contact: Contact::Unknown };
        let pods = pods.map(|(ordinal, pod)| (ordinal, read(pod))).collect();
        Seen { has_set: set.is_some(), template, pods, admin: None }
    }

    /// Returns the mode of the template. If that was deleted or has lost its certificates, the pods have the mode.
    pub fn current(&self) -> Option<TlsMode> {
        let modes = self.pods.values().filter_map(|pod| pod.mode.as_ref());
        self.template.as_ref().or(modes.min_by_key(|mode| (mode.peers_required, mode.clients_required))).cloned()
    }
}

/// The way to call one replica. It has either a certificate or a token, so the token is never sent over TLS.
#[derive(Clone)]
pub struct Link {
    /// The replica's address.
    pub address: String,
    /// The certificate, if the call uses TLS.
    pub certificates: Option<Certificates>,
    token: Option<String>,
}

impl Link {
    /// Creates a client.
    pub fn connect(&self) -> Result<AdminClient, AdminError> {
        AdminClient::connect_by(&self.secure(Routes::default()), &self.address, self.token.as_deref())
    }

    /// Makes `routes` use TLS if this link does.
    pub fn secure(&self, routes: Routes) -> Routes {
        match self.certificates.clone() {
            Some(certificates) => routes.with_tls(certificates),
            None => routes,
        }
    }
}

impl Observed {
    /// Returns the way to call the replica of this ordinal, or `None` if its address or the credentials are missing.
    pub fn link(&self, ordinal: usize) -> Option<Link> {
        let address = self.addresses.get(&ordinal)?.clone();
        if !self.tls.pods.get(&ordinal).is_none_or(PodTls::is_plaintext) {
            return Some(Link { address, certificates: Some(self.tls.admin.clone()?), token: None });
        }
        let Token::Present(token) = &self.token else { return None };
        Some(Link { address, certificates: None, token: Some(token.clone()) })
    }
}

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
    if mode.is_none_or(|mode| permits_old_image(service, mode))
        && let Ok(report) = replicas::status(&link(None)).await
        && (mode.is_none() || report.tls.is_none())
    {
        return (Contact::Plaintext, Some(report));
    }
    (failure, None)
}

fn permits_old_image(service: &Service, mode: &TlsMode) -> bool {
    let is_required = service.status.tls.as_ref().is_some_and(|it| it.clients.max(it.peers) == TlsLevel::Required);
    service.fault_model == FaultModel::Crash && !mode.clients_required && !is_required
}

/// Classifies a failure by its text. The result only selects a message for the status.
fn classify(error: &str) -> Contact {
    if error.contains("rejected this certificate") || error.contains("the other end's certificate") {
        Contact::Rejected
    } else if error.contains("TLS") {
        Contact::NoHandshake
    } else {
        Contact::Unknown
    }
}
