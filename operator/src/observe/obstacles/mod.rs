//! Finds out what keeps pods from being created or from starting, and claims from getting their volumes.
//!
//! The results appear only in the status, and no decision depends on them. A request that fails therefore costs a
//! detail, but does not fail the reconcile. A healthy service causes no request here.

mod pods;

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{Api, ListParams};
use lockstep_api::reason::Reason;

use crate::cluster::admission::{self, Verdict};
use crate::cluster::context::Context;
use crate::cluster::events::{is_warning, newest_event};
use crate::conditions::{DEGRADED, Draft, Report};
use crate::decide::Wait;
use crate::model::observed::{Claim, OVERDUE_AFTER, Observed, set_uid};
use crate::model::problem::{self, Problem, quoted};
use crate::model::validate::Service;

/// The time after which a missing pod is investigated. The StatefulSet normally creates it within a second.
const MISSING_GRACE: Duration = Duration::from_secs(10);

/// The result of the search.
#[derive(Debug, Default)]
pub struct Obstacles {
    /// The causes, each with its remedy.
    pub problems: Vec<Problem>,
    /// True if a pod is missing although the API server may admit it now.
    pub may_create: bool,
}

impl Report for Obstacles {
    fn write(&self, draft: &mut Draft<'_>) {
        draft.problems.extend_from_slice(&self.problems);
    }
}

/// Returns the lowest ordinal whose pod the resource's StatefulSet should have created.
pub fn missing_pod(service: &Service, observed: &Observed) -> Option<usize> {
    // A StatefulSet that the resource does not control owes it no pods.
    set_uid(observed.stateful_set()?, &service.owner.uid)?;
    let exists = |ordinal: &usize| observed.pods.contains_key(ordinal) || observed.foreign_pods.contains_key(ordinal);
    (0..observed.size?).find(|ordinal| !exists(ordinal))
}

/// Finds the obstacles. `missing_for` is the time since which [`missing_pod`] has been reporting a pod.
pub async fn find(context: &Context, service: &Service, observed: &Observed, missing_for: Duration) -> Obstacles {
    let mut found = Obstacles::default();
    // A restarted operator must not withdraw its predecessor's report for the length of the grace period.
    let was_reported =
        service.status.condition(DEGRADED).is_some_and(|degraded| degraded.reason == Reason::PodsRejected.as_str());
    if let Some(set) = observed.stateful_set()
        && let Some(ordinal) = missing_pod(service, observed)
        && (was_reported || missing_for >= MISSING_GRACE)
    {
        found = missing(context, service, observed, set, ordinal, missing_for).await;
    }
    found.problems.extend(pods::problems(context, service, observed).await);
    if let Some(problem) = failed_expansion(context, service, observed).await {
        found.problems.push(problem);
    }
    found
}

/// Returns a problem if a `wait` that only Kubernetes can end has lasted too long.
pub fn stalled(service: &Service, wait: &Wait, waited: Duration) -> Option<Problem> {
    if waited < Wait::STALLED_AFTER {
        return None;
    }
    let remedy = wait.stall_remedy()?;
    let message =
        format!("{}; this has taken over {} minutes: {remedy}", wait.describe(service), Wait::STALLED_MINUTES);
    Some(Problem { reason: Reason::Stalled, message })
}

/// Explains why the pod of this ordinal does not exist.
///
/// A dry run is preferred to the StatefulSet's events. Events are rate-limited, so the newest may name an old cause.
async fn missing(
    context: &Context,
    service: &Service,
    observed: &Observed,
    set: &StatefulSet,
    ordinal: usize,
    missing_for: Duration,
) -> Obstacles {
    let pod = service.pod_name(ordinal);
    let claim = service.claim_name(ordinal);
    let is_overdue = missing_for > OVERDUE_AFTER;
    let blocked = |reason, message| Obstacles { problems: vec![Problem { reason, message }], may_create: false };

    // The StatefulSet creates the claim before the pod.
    match observed.claims.get(&ordinal) {
        Some(found) if found.terminating => {
            let message =
                format!("pod {pod} cannot be created until volume claim {claim} is gone; check its finalizers");
            return if is_overdue { blocked(Reason::PodsStuck, message) } else { Obstacles::default() };
        }
        Some(_) => {}
        None => {
            if let Ok(Verdict::Rejected(why)) = admission::claim(context, service, set, ordinal).await {
                return blocked(
                    Reason::PodsRejected,
                    format!("volume claim {claim} is rejected: {}", problem::explain(&why)),
                );
            }
        }
    }

    let verdict = admission::pod(context, service, set, ordinal, None).await.unwrap_or(Verdict::Unknown);
    let problem = match verdict {
        Verdict::Rejected(why) => {
            return blocked(Reason::PodsRejected, format!("pod {pod} is rejected: {}", problem::explain(&why)));
        }
        Verdict::Exists if lacks_labels(context, service, &pod).await => {
            return blocked(Reason::PodsStuck, format!("pod {pod} exists but lacks the replicas' labels; delete it"));
        }
        Verdict::Exists => None,
        Verdict::Admitted if !is_overdue => None,
        // The StatefulSet controller is another user than the operator, so a policy may treat it differently.
        Verdict::Admitted | Verdict::Unknown => match newest_event(context, service, &set.metadata, is_warning).await {
            Some(why) => {
                let message = format!("pod {pod} is rejected: {}", problem::explain(&why));
                Some(Problem { reason: Reason::PodsRejected, message })
            }
            None if is_overdue => {
                let message = format!("Kubernetes does not create pod {pod}; check kube-controller-manager");
                Some(Problem { reason: Reason::PodsStuck, message })
            }
            None => None,
        },
    };
    let problems = problem.into_iter().collect();
    Obstacles { problems, may_create: true }
}

/// Returns true if the StatefulSet does not select the pod of this name, which the caller knows to exist.
async fn lacks_labels(context: &Context, service: &Service, name: &str) -> bool {
    let api: Api<Pod> = Api::namespaced(context.client.clone(), &service.namespace);
    let selected = ListParams::default().labels(&crate::build::selector_text(&service.name));
    let selected_with_name = selected.fields(&format!("metadata.name={name}"));
    api.list(&selected_with_name).await.is_ok_and(|pods| pods.items.is_empty())
}

/// Reports the first claim whose expansion has failed.
async fn failed_expansion(context: &Context, service: &Service, observed: &Observed) -> Option<Problem> {
    let should_grow = |claim: &Claim| match (claim.capacity, claim.request) {
        // A request beyond the spec's size does not count, so that reverting the spec ends the problem.
        (Some(capacity), Some(request)) => capacity < request.min(service.size_bytes),
        _ => false,
    };
    let (ordinal, _) = observed.claims.range(..service.replicas).find(|(_, claim)| should_grow(claim))?;
    let claim = observed.details.claims.get(ordinal)?;
    let is_failure = |event: &Event| is_warning(event) && event.reason.as_deref() == Some("VolumeResizeFailed");
    let why = newest_event(context, service, &claim.metadata, is_failure).await?;
    let message = format!(
        "volume claim {} does not grow: {}; repair the storage, or revert spec.storage.size",
        service.claim_name(*ordinal),
        quoted(&why)
    );
    Some(Problem { reason: Reason::Stalled, message })
}
