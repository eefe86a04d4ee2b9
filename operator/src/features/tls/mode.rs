//! Chooses the TLS mode of the pod template, and summarizes the modes of the pods for the status.
//!
//! A replica that requires TLS cannot talk to one that lacks it. A port therefore requires TLS only in a new service,
//! or once every replica has answered over TLS. Until then the template is optional, which works with both.

use lockstep_api::resource::{TlsLevel, TlsStatus};
use lockstep_types::FaultModel;

use crate::model::observed::Observed;
use crate::model::observed::tls::{Contact, PodTls, Seen, TlsMode};
use crate::model::validate::Service;

/// Returns false for a service that was created without certificates and does not ask for any. Its pod template stays
/// as it is.
pub fn is_enabled(service: &Service, seen: &Seen) -> bool {
    let was_plaintext = service.status.tls.as_ref().is_none_or(|status| status.clients == TlsLevel::Plaintext);
    let exists = seen.has_set || !seen.pods.is_empty() || (service.recorded.is_some() && was_plaintext);
    service.tls.is_explicit || seen.current().is_some() || !exists
}

/// Returns the mode of the next pod template.
pub fn next(service: &Service, observed: &Observed) -> TlsMode {
    let settings = &service.tls;
    let seen = &observed.tls;
    let is_byzantine = service.fault_model == FaultModel::Byzantine;
    // Pods are also absent for a moment during a rollout, which proves nothing about their image.
    let starts_afresh = !seen.has_set || (observed.size == Some(0) && settings.is_explicit);
    let all_speak_tls = if seen.pods.is_empty() {
        starts_afresh
    } else {
        seen.pods.len() >= observed.size.unwrap_or(0) && seen.pods.values().all(|pod| speaks_tls(service, pod))
    };

    // A port that requires TLS already goes on doing so, even while a pod does not respond.
    let current = seen.current();
    let keeps_clients = current.as_ref().is_some_and(|mode| mode.clients_required);
    let required_peers = current.as_ref().is_some_and(|mode| mode.peers_required);
    // An old image ignores the mode. The template becomes optional, so that its upgrade can mix both images.
    let keeps_peers = required_peers && !seen.pods.values().any(PodTls::is_plaintext);
    TlsMode {
        secret: settings.replica_secret.clone(),
        trust_bundle: settings.trust_bundle.clone(),
        clients_required: settings.clients_required && (all_speak_tls || keeps_clients),
        peers_required: is_byzantine || (settings.peers_required && (all_speak_tls || keeps_peers)),
    }
}

/// Returns true if a pod is known to use its certificates. Every release with the Byzantine model supports TLS, and a
/// faulty replica must not hold up the change by silence.
fn speaks_tls(service: &Service, pod: &PodTls) -> bool {
    pod.mode.is_some() && (pod.contact == Contact::Tls || service.fault_model == FaultModel::Byzantine)
}

/// Returns a status with the levels of both ports, or `None` if no replica has shown them yet.
pub fn levels(service: &Service, seen: &Seen, template: Option<&TlsMode>) -> Option<TlsStatus> {
    let before = service.status.tls.as_ref();
    let level = |before, is_required| lowest(service, seen, template, before, is_required);
    let mut status = TlsStatus::default();
    status.clients = level(before.map(|status| status.clients), |mode| mode.clients_required)?;
    status.peers = match service.fault_model {
        FaultModel::Byzantine => TlsLevel::Required,
        _ => level(before.map(|status| status.peers), |mode| mode.peers_required)?,
    };
    Some(status)
}

/// Returns the lowest level of one port among the pods. The modes come from the pods' specs, so no replica can lie
/// about them. A pod that does not respond cannot raise the level, and lowers it only through its spec. Returns `None`
/// while nothing shows a level.
fn lowest(
    service: &Service,
    seen: &Seen,
    template: Option<&TlsMode>,
    before: Option<TlsLevel>,
    is_required: fn(&TlsMode) -> bool,
) -> Option<TlsLevel> {
    if seen.pods.values().any(PodTls::is_plaintext) || (template.is_none() && seen.has_set) {
        return Some(TlsLevel::Plaintext);
    }
    let level_of = |mode: &TlsMode| if is_required(mode) { TlsLevel::Required } else { TlsLevel::Optional };
    if seen.pods.is_empty() {
        // Without pods, the template can only lower the last level.
        let before = before?;
        return Some(template.map_or(before, |template| before.min(level_of(template))));
    }

    // A pod that has not shown TLS is capped at the last level. Without one, another pod must have shown TLS.
    let any_speaks_tls = seen.pods.values().any(|pod| speaks_tls(service, pod));
    let cap = before.or(any_speaks_tls.then_some(TlsLevel::Required))?;
    let level_of_pod = |pod: &PodTls| {
        // A pod without a mode is plaintext, and has returned above.
        let own = pod.mode.as_ref().map_or(TlsLevel::Plaintext, level_of);
        if speaks_tls(service, pod) { own } else { cap.min(own) }
    };
    seen.pods.values().map(level_of_pod).min()
}
