//! Keeps the quota and the retention of a service equal to `spec.quota` and `spec.retention`.
//!
//! Both are part of the replicated state, so a change needs no restart and is independent of the decision.

use std::num::NonZeroU64;

use lockstep_api::reason::Reason;
use lockstep_client::Usage;
use lockstep_types::Genesis;

use crate::cluster::admin::Admin;
use crate::decide::sites;
use crate::model::observed::Observed;
use crate::model::problem::Problem;
use crate::model::site::Place;
use crate::model::validate::Service;

/// What it takes to put `spec.quota` in force.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// Set the quota through the pod of this ordinal.
    Set(usize),
    /// The replicas know no quotas.
    Unsupported,
}

/// Sets what the service reports differently. Returns the first problem.
pub async fn step(service: &Service, observed: &Observed) -> Option<Problem> {
    if sites::settings_obstacle(service, observed).is_some() {
        return None;
    }
    let quota_problem = set_quota(service, observed).await;
    let retention_problem = set_retention(service, observed).await;
    quota_problem.or(retention_problem)
}

async fn set_retention(service: &Service, observed: &Observed) -> Option<Problem> {
    let (pod, usage) = reported(service.recorded.as_ref()?, observed)?;
    let periods = usage.and_then(|usage| usage.retention).map(|retention| retention.periods);
    if periods.unwrap_or_default() == service.retention {
        return None;
    }
    let cause = match periods {
        None => "the replicas run a release before 0.1.3; upgrade spec.image or remove spec.retention".to_owned(),
        Some(_) => match Admin::new(service, observed, Place::Local(pod))?.set_retention(service.retention).await {
            Ok(()) => return None,
            Err(error) => error.to_string(),
        },
    };
    Some(Problem { reason: Reason::RetentionNotApplied, message: format!("spec.retention is not in force: {cause}") })
}

async fn set_quota(service: &Service, observed: &Observed) -> Option<Problem> {
    let cause = match plan(service, observed)? {
        Plan::Unsupported => {
            "the replicas run a release without quotas; upgrade spec.image or remove spec.quota".to_owned()
        }
        Plan::Set(pod) => match Admin::new(service, observed, Place::Local(pod))?.set_quota(service.quota).await {
            Ok(()) => {
                let Service { name, namespace, quota, .. } = service;
                tracing::info!(service = %name, %namespace, bytes = ?quota, "set the quota");
                return None;
            }
            Err(error) => error.to_string(),
        },
    };
    Some(Problem { reason: Reason::QuotaNotApplied, message: format!("spec.quota is not in force: {cause}") })
}

fn plan(service: &Service, observed: &Observed) -> Option<Plan> {
    let (pod, usage) = reported(service.recorded.as_ref()?, observed)?;
    if explicit_quota(usage) == service.quota {
        return None;
    }
    Some(if usage.is_some() { Plan::Set(pod) } else { Plan::Unsupported })
}

/// Returns a pod that can take the call, and the usage as that pod reports it. In a Byzantine service, f+1 voters
/// must agree on it, and a quorum must be ready so that the call does not hold up the reconcile.
fn reported(genesis: &Genesis, observed: &Observed) -> Option<(usize, Option<Usage>)> {
    let Some(facts) = &observed.byzantine else {
        let pod = observed.contact(genesis)?;
        return Some((pod, observed.details.reports.get(&pod)?.usage));
    };
    let has_quorum = observed.ready(genesis) >= observed.members(genesis).configuration.quorum();
    if !has_quorum {
        return None;
    }
    let (pod, _) = observed.replicas().next()?;
    Some((pod, Some(facts.usage?)))
}

/// Returns the quota in the terms of `spec.quota`, where `None` is the automatic one.
fn explicit_quota(usage: Option<Usage>) -> Option<NonZeroU64> {
    usage?.explicit_quota()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn automatic_quota_and_old_release_match_an_absent_field() {
        let mut usage = Usage::default();
        usage.quota_bytes = Some(1 << 20);
        assert_eq!(explicit_quota(Some(usage)), NonZeroU64::new(1 << 20));
        usage.quota_automatic = true;
        assert_eq!(explicit_quota(Some(usage)), None);
        assert_eq!(explicit_quota(None), None);
    }
}
