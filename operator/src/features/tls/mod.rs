//! Mutual TLS for a service: its certificates, the mode of its pods, and the operator's own connections.
//!
//! While it observes, the operator reads the Secrets ([`store`]) and calls each pod in the way that the pod permits
//! ([`link`](crate::cluster::link)). [`step`] then does the following:
//!
//! 1. If the operator is the issuer, it writes the Secrets that [`plan`] asks for.
//! 2. It checks the Secrets of the replicas and the admin, whoever issued them ([`check`]).
//! 3. It chooses the [`mode`] of the pod template. If the check has failed, the template keeps its certificates.
//!
//! The first two steps are skipped while the certificates are [`verified`].
//!
//! A new mode is an ordinary change of the template. Unusable certificates reach the decision as a [`Hold`].

mod authority;
mod check;
#[cfg(test)]
pub mod fixtures;
mod leaves;
mod mode;
mod plan;
mod store;
mod verified;

use std::time::SystemTime;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{ReplicatedService, TlsLevel, TlsStatus};
use lockstep_client::StatusReport;

use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::conditions::{Draft, Report};
use crate::decide::hold::{Hold, HoldCause};
use crate::decide::{self, Decision, Refusal};
use crate::model::object::Ownership;
use crate::model::observed::Observed;
use crate::model::observed::tls::{Contact, Seen, TlsMode};
use crate::model::problem::Problem;
use crate::model::validate::Service;
pub use check::worker_certificate;
pub use mode::is_enabled;
use plan::{Loaded, Plan};
pub use store::{Secrets, Store};
use verified::Verified;

/// The result of one reconcile's work on TLS.
#[derive(Debug, Default)]
pub struct Step {
    /// The mode of the pod template. `None` for a template without certificates.
    pub mode: Option<TlsMode>,
    /// The value of `status.tls`.
    pub status: Option<TlsStatus>,
    /// The time at which the first certificate in the service's Secrets expires.
    pub not_after: Option<SystemTime>,
    /// Set if the service cannot use TLS as its spec asks.
    pub hold: Option<Hold>,
    problems: Vec<Problem>,
}

impl Report for Step {
    fn write(&self, draft: &mut Draft<'_>) {
        draft.status.tls = self.status.clone();
        let blocking = match self.hold.as_ref().map(|hold| &hold.cause) {
            Some(HoldCause::Problem(problem)) => Some(problem),
            Some(HoldCause::Former(_) | HoldCause::Untried(_) | HoldCause::TrialFailed(_)) | None => None,
        };
        // A refusal already puts the blocking problem into the status.
        let is_refused = matches!(draft.decision, Decision::Refuse(Refusal::Tls(_)));
        if let Some(problem) = blocking
            && !is_refused
        {
            draft.problems.push(problem.clone());
        }
        let others = self.problems.iter().filter(|problem| Some(*problem) != blocking);
        draft.problems.extend(others.cloned());
    }
}

/// Issues and checks the certificates, and chooses the mode of the pod template.
pub async fn step(
    context: &Context,
    resource: &ReplicatedService,
    service: &Service,
    observed: &Observed,
    store: &mut Store,
) -> Result<Step, Error> {
    // The objects may belong to a running service that this resource will refuse to adopt. Pods that it owns need their
    // certificates renewed, whatever has happened to its other objects.
    let owns_pods = observed.stateful_set().is_some_and(|set| Ownership::of(service, &set.metadata) == Ownership::Ours);
    if !owns_pods && !decide::owns_objects(service, observed) {
        return Ok(Step { mode: observed.tls.current(), status: service.status.tls.clone(), ..Step::default() });
    }
    if !is_enabled(service, &observed.tls) {
        return Ok(Step { status: mode::levels(service, &observed.tls, None), ..Step::default() });
    }

    let seen = &observed.tls;
    let replicas = loaded(service, observed);
    let now = SystemTime::now();
    let known = store.verified.take();
    let plan = match known.as_ref().and_then(|known| known.plan(service, seen, &replicas, now)) {
        Some(plan) => plan,
        None if service.tls.is_issuer => store.issue(context, resource, service, &replicas).await?,
        None => Plan::default(),
    };
    let verified =
        if plan.is_verified { known } else { Verified::new(service, store.secrets(), seen, replicas, &plan, now) };
    let step = assess(service, observed, store.secrets(), plan, SystemTime::now());

    store.verified = if step.hold.is_none() { verified } else { None };
    let all_respond = observed.pods.values().all(|pod| pod.replica.is_some());
    store.set_steady(all_respond && step.hold.is_none() && step.problems.is_empty());
    Ok(step)
}

/// Returns what each replica that has certificates reports about them.
fn loaded(service: &Service, observed: &Observed) -> Vec<Loaded> {
    let pods = observed.tls.pods.iter().filter(|(_, pod)| !pod.is_plaintext());
    pods.map(|(ordinal, _)| {
        let report = observed.details.reports.get(ordinal).and_then(|report| report.tls.clone()).unwrap_or_default();
        Loaded { pod: service.pod_name(*ordinal), certificate: report.certificate, authorities: report.authorities }
    })
    .collect()
}

/// Checks the Secrets that `plan` has left, and derives the mode, the status and the hold from the result.
fn assess(service: &Service, observed: &Observed, secrets: &Secrets, plan: Plan, now: SystemTime) -> Step {
    let seen = &observed.tls;
    let hold_cause = find_hold_cause(service, seen, secrets, &plan, now);
    let is_blocked = hold_cause.is_some();
    let mode = if is_blocked { seen.current() } else { Some(mode::next(service, observed)) };
    let not_after = check::first_expiry(service, secrets);

    let before = service.status.tls.clone().unwrap_or_default();
    let mut status = mode::levels(service, seen, mode.as_ref());
    if let Some(status) = &mut status {
        if status.clients != TlsLevel::Plaintext {
            (status.admin_secret, status.trust_bundle) = match before.admin_secret {
                // The pods keep their certificates, so the admin keeps the one that works with them.
                Some(admin) if is_blocked => (Some(admin), before.trust_bundle),
                // Backup pods mount this Secret, so it must not be that of another service.
                None if is_blocked && check::admin(service, secrets, now).is_err() => (None, None),
                _ => (Some(service.tls.admin_secret.clone()), service.tls.trust_bundle.clone()),
            };
        }
        if let Some(bundle) = &status.trust_bundle {
            status.trusted = check::trusted(secrets, bundle, &loaded(service, observed), observed.size.unwrap_or(0));
        }
        status.not_after = not_after.and_then(|time| Timestamp::try_from(time).ok()).map(Time);
        status.ca_generation = if service.tls.is_issuer { plan.generation.or(before.ca_generation) } else { None };
        status.rotation = plan.rotation;
    }

    let mut problems = plan.problems;
    if let Some(problem) = check::expiring(service, secrets, now) {
        problems.push(problem);
    }
    // An expired certificate fails every handshake and every reload, which then says nothing more about a pod.
    let used_for_calls = [&service.tls.replica_secret, &service.tls.admin_secret];
    if !used_for_calls.into_iter().any(|name| check::has_expired(secrets, name, now)) {
        problems.extend(rejections(service, observed));
    }

    // A restart is at risk only if the template mounts the very Secret that has failed its check.
    let mounts_spec_secret = mode
        .as_ref()
        .is_some_and(|mode| mode.secret == service.tls.replica_secret && mode.trust_bundle == service.tls.trust_bundle);
    let prevents_restarts = is_blocked && mounts_spec_secret && check::replica(service, secrets, now).is_err();
    let cause = hold_cause.or_else(|| unsupported(service, seen).map(HoldCause::Problem));
    let hold = cause.map(|cause| Hold { cause, prevents_restarts });
    Step { hold, mode, status, not_after, problems }
}

/// Returns why the pod template cannot get the Secrets of the spec, if it cannot.
fn find_hold_cause(
    service: &Service,
    seen: &Seen,
    secrets: &Secrets,
    plan: &Plan,
    now: SystemTime,
) -> Option<HoldCause> {
    if plan.is_verified {
        return None;
    }
    if plan.hold_cause.is_some() {
        return plan.hold_cause.clone();
    }
    let Err(unusable) = check::secrets(service, seen, secrets, now) else { return None };
    match plan.problems.first() {
        // If the operator failed to issue a certificate, that failure is the cause.
        Some(failure) if !unusable.is_switch => Some(HoldCause::Problem(failure.clone())),
        _ => Some(HoldCause::Problem(unusable.problem)),
    }
}

/// Reports pods that ignore their certificates although the spec requires TLS.
fn unsupported(service: &Service, seen: &Seen) -> Option<Problem> {
    let settings = &service.tls;
    let is_required = settings.is_explicit && (settings.clients_required || settings.peers_required);
    if !is_required {
        return None;
    }
    let (ordinal, _) = seen.pods.iter().find(|(_, pod)| pod.mode.is_some() && pod.contact == Contact::Plaintext)?;
    let message = format!(
        "the image of pod {} does not support TLS; upgrade spec.image, or set spec.tls.clients and spec.tls.peers to \
         Optional",
        service.pod_name(*ordinal)
    );
    Some(Problem { reason: Reason::TlsUnsupported, message })
}

/// Reports the first pod with which TLS fails, and the first that cannot load its files. A replica's own text stays
/// out of the status, because a faulty one chooses it.
fn rejections(service: &Service, observed: &Observed) -> Vec<Problem> {
    let failed = observed.tls.pods.iter().find_map(|(ordinal, pod)| {
        let state = observed.pods.get(ordinal).filter(|state| !state.terminating)?;
        let name = service.pod_name(*ordinal);
        match pod.contact {
            Contact::Rejected => Some(Problem {
                reason: Reason::CertificateRejected,
                message: format!(
                    "pod {name} and the operator do not accept each other's certificates; if the Secrets were \
                     replaced, this ends when the kubelet updates the pod's files"
                ),
            }),
            Contact::NoHandshake if state.was_ready || state.overdue || state.stuck.is_some() => Some(Problem {
                reason: Reason::TlsUnsupported,
                message: format!(
                    "pod {name} does not speak TLS, but the service requires it; use a newer image, or see \
                     docs/reference/compatibility.md#roll-back-to-release-010"
                ),
            }),
            Contact::Unknown | Contact::NoHandshake | Contact::Tls | Contact::Plaintext => None,
        }
    });

    let has_reload_error = |report: &StatusReport| report.tls.as_ref().is_some_and(|tls| !tls.reload_error.is_empty());
    let stale_pod = observed.details.reports.iter().find(|(_, report)| has_reload_error(report));
    let stale = stale_pod.map(|(ordinal, _)| {
        let name = service.pod_name(*ordinal);
        let message =
            format!("pod {name} cannot load its new certificate and keeps the old one; its log has the cause");
        Problem { reason: Reason::CertificateRejected, message }
    });
    failed.into_iter().chain(stale).collect()
}

#[cfg(test)]
mod tests;
