//! How the pods use TLS.

use std::collections::BTreeMap;

use lockstep_api::resource::TrustBundle;
use lockstep_tls::Certificates;

/// The TLS settings of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsMode {
    /// The Secret that the pod mounts.
    pub secret: String,
    /// The bundle that it mounts in place of the Secret's CAs.
    pub trust_bundle: Option<TrustBundle>,
    /// True if the client port refuses plaintext.
    pub clients_required: bool,
    /// True if the replica refuses plaintext to and from its peers.
    pub peers_required: bool,
}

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

impl Seen {
    /// Returns the mode of the template. If that was deleted or has lost its certificates, the pods have the mode.
    pub fn current(&self) -> Option<TlsMode> {
        if let Some(template) = &self.template {
            return Some(template.clone());
        }
        // If the pods differ, take the mode that is least strict.
        let modes = self.pods.values().filter_map(|pod| pod.mode.as_ref());
        modes.min_by_key(|mode| (mode.peers_required, mode.clients_required)).cloned()
    }
}

/// One pod's use of TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodTls {
    /// The mode in its spec. `None` if it has no certificates.
    pub mode: Option<TlsMode>,
    /// The result of the status call.
    pub contact: Contact,
}

impl PodTls {
    /// Returns true if the pod has no certificates, or ignores them.
    pub fn is_plaintext(&self) -> bool {
        self.mode.is_none() || self.contact == Contact::Plaintext
    }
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
