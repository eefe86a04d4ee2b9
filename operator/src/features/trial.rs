//! Tries a new pod template in a pod of its own, if the service has only one voter.
//!
//! A larger service gives the template to one replica, and stays available if that fails. Here a failure would stop the
//! service, so the rollout is held until a [trial pod](crate::build::trial) has passed the startup probe. That pod is
//! gone before the replica is replaced, because it would count against a quota.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolume, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::{Api, ResourceExt};

use crate::build::trial::{self, REVISION, TRIAL_OF};
use crate::cluster::error::Error;
use crate::cluster::namespace::{Cluster, explain};
use crate::decide::hold::{Hold, HoldCause};
use crate::model::object::{REPLICA_CONTAINER, annotation, controller};
use crate::model::observed::{self, Observed};
use crate::model::validate::Service;

/// The time for which the API server must reject the pod before the rollout goes on without it. A quota takes a moment
/// to release the share of an earlier pod.
const REJECTED_FOR: Duration = Duration::from_secs(10);

/// What the operator remembers about the trials of one service. A restart only repeats a trial.
#[derive(Debug, Default)]
pub struct Trial {
    /// The revision that needs no further trial.
    cleared: Option<String>,
    /// The revision whose pod the API server rejects, and since when.
    rejected: Option<(String, Instant)>,
    /// True if no trial pod is left, so that a service that needs none causes no request.
    is_absent: bool,
}

/// A pod that is the only voter, and the revision that it should get.
#[derive(Clone, Copy)]
struct Subject<'a> {
    ordinal: usize,
    revision: &'a str,
}

/// Returns what to try, if the only voter is ready and has an outdated template.
fn subject<'a>(service: &Service, observed: &'a Observed) -> Option<Subject<'a>> {
    let genesis = service.recorded.as_ref()?;
    let has_one_ready_voter = observed.ready(genesis) == 1 && observed.all_are_ready(genesis);
    if !has_one_ready_voter || service.is_stopped() {
        return None;
    }
    let is_due = |ordinal: &usize| observed.is_ready(*ordinal, genesis) && !service.holds_pod(*ordinal);
    let ordinal = observed.outdated().into_iter().find(is_due)?;
    Some(Subject { ordinal, revision: &observed.revision.as_ref()?.update_revision })
}

impl Trial {
    /// Starts, examines or removes the trial pod. Returns a hold unless the replica may be replaced.
    pub async fn step(&mut self, cluster: &Cluster<'_>, observed: &Observed, now: Instant) -> Option<Hold> {
        let subject = subject(cluster.service, observed);
        let due = subject.filter(|subject| self.cleared.as_deref() != Some(subject.revision));
        if due.is_none() && self.is_absent {
            return None;
        }
        let result = self.advance(cluster, observed, due, now).await;
        let cause = result.unwrap_or_else(|error| Some(HoldCause::Untried(Some(explain(&error)))));
        // A trial pod that is left over holds nothing back if no replica is to be replaced.
        match (subject, cause) {
            (Some(_), Some(cause)) => Some(Hold { cause, prevents_restarts: true }),
            _ => None,
        }
    }

    /// Starts or examines the trial that is `due`, and deletes every pod that has passed or is of no use. Returns what
    /// the rollout must wait for.
    async fn advance(
        &mut self,
        cluster: &Cluster<'_>,
        observed: &Observed,
        due: Option<Subject<'_>>,
        now: Instant,
    ) -> Result<Option<HoldCause>, Error> {
        let service = cluster.service;
        self.is_absent = false;
        let mut pods = cluster.pods(&format!("{TRIAL_OF}={}", service.name)).await?;
        // A pod on a lost node may never finish terminating.
        let lingers = |pod: &Pod| matches!(state(pod), observed::Pod { terminating: true, overdue: true, .. });
        let is_ours = |pod: &Pod| controller(&pod.metadata).is_some_and(|owner| owner.uid == service.owner.uid);
        pods.retain(|pod| is_ours(pod) && !lingers(pod));
        if pods.is_empty() {
            self.is_absent = due.is_none();
            return if let Some(subject) = due { self.start(cluster, observed, subject, now).await } else { Ok(None) };
        }

        for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
            // The kubelet does not restart a pod that it has evicted.
            let has_ended = pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Failed"));
            if let Some(subject) = due
                && annotation(&pod.metadata, REVISION) == Some(subject.revision)
                && !has_ended
            {
                if !has_started(pod) {
                    return Ok(Some(finding(pod)));
                }
                self.cleared = Some(subject.revision.to_owned());
            }
            cluster.delete::<Pod>(&pod.name_any()).await?;
        }
        // The rollout waits until the pods are gone, even after a trial that has passed.
        Ok(Some(HoldCause::Untried(None)))
    }

    /// Creates the pod. If the API server keeps rejecting it, the trial is skipped, or no rollout could ever proceed.
    async fn start(
        &mut self,
        cluster: &Cluster<'_>,
        observed: &Observed,
        Subject { ordinal, revision }: Subject<'_>,
        now: Instant,
    ) -> Result<Option<HoldCause>, Error> {
        let service = cluster.service;
        let set = observed.stateful_set().and_then(|set| set.spec.as_ref());
        let Some(set) = set else { return Ok(Some(HoldCause::Untried(None))) };
        let nodes = volume_nodes(cluster, observed, ordinal).await?;
        let whole = trial::pod(service, &set.template, revision, nodes);
        let reduced = trial::reduce_requests(whole.clone(), observed.details.pods.get(&ordinal));
        let mut result = cluster.create(&reduced).await;
        // A LimitRange can demand larger requests.
        if result.as_ref().is_err_and(is_rejection) {
            result = cluster.create(&whole).await;
        }

        let earlier = self.rejected.take().filter(|(rejected, _)| rejected == revision);
        match result {
            Err(error) if is_rejection(&error) => {
                let (_, since) = self.rejected.insert(earlier.unwrap_or((revision.to_owned(), now)));
                if now.duration_since(*since) < REJECTED_FOR {
                    return Err(error);
                }
                tracing::warn!(service = %service.name, namespace = %service.namespace, %error, "skipping the trial");
                self.cleared = Some(revision.to_owned());
                Ok(None)
            }
            Err(error) => Err(error),
            Ok(()) => Ok(Some(HoldCause::Untried(None))),
        }
    }
}

/// Returns true if the API server has refused the pod itself, as a quota or a policy does.
fn is_rejection(error: &Error) -> bool {
    let Error::Kube { source, .. } = error else { return false };
    matches!(&**source, kube::Error::Api(status) if matches!(status.code, 400 | 403 | 422))
}

/// Returns the nodes to which the replica's volume is tied. An operator for one namespace may not read volumes.
async fn volume_nodes(
    cluster: &Cluster<'_>,
    observed: &Observed,
    ordinal: usize,
) -> Result<Option<NodeSelector>, Error> {
    let name = observed.details.claims.get(&ordinal).and_then(|claim| claim.spec.as_ref()?.volume_name.as_ref());
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
    match Api::<PersistentVolume>::all(cluster.context.client.clone()).get_opt(name).await {
        Ok(volume) => Ok(volume.and_then(|volume| volume.spec?.node_affinity?.required)),
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        Err(error) => Err(Error::kube("failed to read a persistent volume")(error)),
    }
}

fn state(pod: &Pod) -> observed::Pod {
    observed::Pod::read(pod, None, None, Timestamp::now())
}

/// Returns true if the replica has answered the startup probe. Without a genesis, it never gets ready.
fn has_started(pod: &Pod) -> bool {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    containers.any(|container| container.name == REPLICA_CONTAINER && container.started == Some(true))
}

/// Judges a pod that has not started. A registry may fail for a moment, and a node may be added for the pod.
fn finding(pod: &Pod) -> HoldCause {
    let name = pod.name_any();
    let state = state(pod);
    match state.stuck.map(|stuck| format!("pod {name} {stuck}")) {
        Some(finding) if state.overdue && !state.unschedulable => HoldCause::TrialFailed(finding),
        None if state.overdue => HoldCause::Untried(Some(format!("see kubectl describe pod {name}"))),
        obstacle => HoldCause::Untried(obstacle),
    }
}
