//! The controller loop: watches the cluster, runs [`reconcile`] for each resource, and schedules the next reconcile.
//!
//! Watch events trigger a reconcile at once. Replicas produce no such events, so every service is also polled.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, Service as KubernetesService, ServiceAccount};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{Api, ListParams};
use kube::core::{DeserializeGuard, PartialObjectMeta};
use kube::runtime::controller::{Action as Next, Controller};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher;
use kube::{Client, Resource, ResourceExt};
use lockstep_api::resource::ReplicatedService;
use tokio::sync::Semaphore;

use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::cluster::metrics::ReconcileResult;
use crate::decide::{Action, Wait};
use crate::model::object::MANAGER;
use crate::runtime::operator::{Operator, Target};
use crate::runtime::reconcile::{Outcome, reconcile};
use crate::state::ServiceState;

/// A resource that may fail to deserialize. Without the guard, one malformed resource would break the whole watch.
pub(super) type Guarded = DeserializeGuard<ReplicatedService>;

/// The delay while Kubernetes or the replicas are working on something.
const SOON: Duration = Duration::from_secs(1);
/// The delay after an action whose effect is visible immediately, and after a conflict.
const AT_ONCE: Duration = Duration::from_millis(100);

/// The page size of a watch's initial list. A page is held in memory as a whole, and the allocator rarely returns that
/// memory to the system.
const PAGE: u32 = 50;

/// Waits until the CRD is installed, and logs an error once a minute until then.
pub async fn wait_for_crd(client: &Client, namespace: Option<&str>) {
    let api: Api<Guarded> = scoped(client, namespace);
    let mut attempts = 0_u32;
    loop {
        match api.list(&ListParams::default().limit(1)).await {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if status.code == 404 => {
                // Twelve attempts take a minute.
                if attempts.is_multiple_of(12) {
                    tracing::error!(
                        "the ReplicatedService CRD is not installed; apply crds/ or install charts/lockstep-crds \
                         (trying again every 5 s)"
                    );
                }
            }
            Err(error) => tracing::error!(%error, "failed to list ReplicatedServices; retrying"),
        }
        attempts = attempts.wrapping_add(1);
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}

/// Watches and reconciles until `stop` completes.
pub async fn run(
    context: Context,
    namespace: Option<&str>,
    concurrency: u16,
    stop: impl Future<Output = ()> + Send + Sync + 'static,
) {
    let client = context.client.clone();
    let operator = Arc::new(Operator::new(context));
    let all = watcher::Config::default().page_size(PAGE);
    let ours = all.clone().labels(&format!("app.kubernetes.io/managed-by={MANAGER}"));
    let controller = Controller::new(scoped::<Guarded>(&client, namespace), all.clone());

    // Two loops run beside the controller, and read its cache of the resources.
    let services = controller.store();
    let exists = |namespace: &str, name: &str| services.get(&ObjectRef::new(name).within(namespace)).is_some();
    let shared = operator.clone();
    let watching_backups =
        crate::features::backup::watch::run(&shared.context, scoped(&client, namespace), all, exists);
    let pruning = prune_deleted(operator.clone(), controller.store());

    // A shutdown closes the semaphore, so that it waits only for the reconciles that have started.
    let turns = Arc::new(Semaphore::new(concurrency.into()));
    let closing = turns.clone();
    let reconciling = controller
        .owns(scoped::<StatefulSet>(&client, namespace), ours.clone())
        .owns(scoped::<KubernetesService>(&client, namespace), ours.clone())
        .owns(scoped::<ServiceAccount>(&client, namespace), ours.clone())
        .owns(scoped::<PodDisruptionBudget>(&client, namespace), ours.clone())
        .watches(scoped::<PartialObjectMeta<Pod>>(&client, namespace), ours, |pod| service_of(&pod))
        .graceful_shutdown_on(async move {
            stop.await;
            closing.close();
        })
        .run(move |cached, operator| in_turn(turns.clone(), || on_trigger(cached, operator)), on_error, operator)
        .for_each(async |result| {
            if let Err(error) = result {
                // `on_error` has logged reconcile errors. The rest concern watches and deleted objects.
                tracing::debug!(%error, "controller error");
            }
        });

    // Only the controller ever returns.
    tokio::select! {
        () = reconciling => {}
        () = pruning => {}
        () = watching_backups => {}
    }
}

/// Periodically drops what the operator holds for deleted resources. The operator sets no finalizer, so a deletion
/// normally triggers no reconcile. Never returns.
async fn prune_deleted(operator: Arc<Operator>, store: Store<Guarded>) {
    loop {
        tokio::time::sleep(operator.context.poll).await;
        let existing = store.state().iter().map(|resource| target(resource)).collect();
        operator.retain(&existing);
    }
}

fn target(resource: &Guarded) -> Target {
    Target {
        namespace: resource.namespace().unwrap_or_default(),
        name: resource.name_any(),
        uid: resource.uid().unwrap_or_default(),
    }
}

/// Returns the endpoint of a kind in `namespace`, or in all namespaces.
pub(super) fn scoped<K>(client: &Client, namespace: Option<&str>) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>,
{
    match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

/// Maps a pod to its resource by label, because the pod's owner is the StatefulSet.
fn service_of(pod: &PartialObjectMeta<Pod>) -> Option<ObjectRef<Guarded>> {
    let name = pod.labels().get("app.kubernetes.io/instance")?;
    Some(ObjectRef::new(name).within(&pod.namespace()?))
}

/// Runs a reconcile after those that became due before it, or not at all if `turns` is closed first.
///
/// The controller's own concurrency limit picks among the due resources in the order of a hash set. An overloaded
/// operator would never reach some of them.
async fn in_turn<F>(turns: Arc<Semaphore>, reconcile: impl FnOnce() -> F) -> Result<Next, Error>
where
    F: Future<Output = Result<Next, Error>>,
{
    let Ok(_turn) = turns.acquire().await else { return Ok(Next::await_change()) };
    // The future is large, so a waiting resource must not hold its memory.
    Box::pin(reconcile()).await
}

/// Runs one reconcile with the resource's state, and schedules the next.
async fn on_trigger(cached: Arc<Guarded>, operator: Arc<Operator>) -> Result<Next, Error> {
    let context = &operator.context;
    let target = target(&cached);
    let mut state = operator.take_state(&target);
    let started = Instant::now();
    let result = reconcile(context, &target, &mut state).await;
    context.metrics.observe_duration(started.elapsed());

    let next = match result {
        Ok(Outcome::Gone) => {
            context.rollouts().release(&target.uid);
            context.metrics.remove_resource(&target.namespace, &target.name);
            return Ok(Next::await_change());
        }
        Ok(outcome) => {
            state.reconcile_succeeded();
            if let Some(result) = metric_label(&outcome) {
                context.metrics.count_reconcile(result);
            }
            match delay(&outcome, &mut state, context.poll, Instant::now(), rand::random()) {
                Some(delay) => Ok(Next::requeue(delay)),
                None => Ok(Next::await_change()),
            }
        }
        Err(error) if error.is_conflict() => {
            context.metrics.count_reconcile(ReconcileResult::Conflict);
            Ok(Next::requeue(AT_ONCE))
        }
        // The controller passes the error to `on_error`, which schedules the retry.
        Err(error) => Err(error),
    };
    operator.put_state(target, state);
    next
}

/// Schedules the retry of a failed reconcile.
fn on_error(cached: Arc<Guarded>, error: &Error, operator: Arc<Operator>) -> Next {
    let context = &operator.context;
    let target = target(&cached);
    let mut state = operator.take_state(&target);
    let attempts = state.reconcile_failed();
    let retry_in = backoff(attempts, rand::random());
    let Target { name: service, namespace, .. } = &target;
    tracing::warn!(%service, %namespace, %error, attempts, ?retry_in, "reconcile failed");
    operator.put_state(target, state);
    context.metrics.count_reconcile(ReconcileResult::Failed);
    Next::requeue(retry_in)
}

fn metric_label(outcome: &Outcome) -> Option<ReconcileResult> {
    match outcome {
        Outcome::Gone | Outcome::NotAdmitted => None,
        Outcome::Unreadable => Some(ReconcileResult::Unreadable),
        Outcome::Invalid => Some(ReconcileResult::Invalid),
        Outcome::Acted(_) => Some(ReconcileResult::Acted),
        Outcome::Waiting(_) => Some(ReconcileResult::Waiting),
        Outcome::Refused => Some(ReconcileResult::Refused),
        Outcome::Converged => Some(ReconcileResult::Converged),
    }
}

/// Returns the delay until the next reconcile, or `None` if only a change of the resource can make a difference.
///
/// The longer the service has been in the same wait, the longer the delay, up to the `poll` interval of an idle
/// service. Code that is not active yet, or a backup's Job, may need an earlier reconcile.
fn delay(outcome: &Outcome, state: &mut ServiceState, poll: Duration, now: Instant, random: u8) -> Option<Duration> {
    let (wait_reason, fixed_delay) = match outcome {
        Outcome::Gone | Outcome::Unreadable | Outcome::Invalid => return None,
        Outcome::NotAdmitted => return Some(AT_ONCE),
        Outcome::Acted(action) => (None, Some(delay_after(action))),
        // This wait lasts only seconds, and no watch event marks its end.
        Outcome::Waiting(wait @ Wait::Stabilizing(_)) => (Some(wait.reason()), Some(SOON)),
        Outcome::Waiting(wait) => (Some(wait.reason()), None),
        Outcome::Refused | Outcome::Converged => (None, Some(poll)),
    };
    let waited = state.record_wait(wait_reason, now);
    let delay = match fixed_delay {
        Some(delay) => delay,
        None => {
            let growing_delay = (waited / 4).min(poll).max(SOON);
            jitter(growing_delay, random)
        }
    };
    [Some(delay), state.features.recheck(), state.links.recheck()].into_iter().flatten().min()
}

/// Returns the delay until the effect of `action` can be observed.
fn delay_after(action: &Action) -> Duration {
    match action {
        Action::ReplacePod { .. }
        | Action::ReplaceVolume { .. }
        | Action::DeleteClaims { .. }
        | Action::DeleteStatefulSet { .. }
        | Action::DeleteVacantClaims { .. }
        | Action::OwnVolumes { .. }
        | Action::GrowVolumes { .. } => SOON,
        Action::Adopt(_)
        | Action::CreateToken
        | Action::CreateAdminKey
        | Action::StoreAdminKey { .. }
        | Action::RecordIdentities { .. }
        | Action::Apply(_)
        | Action::RecordGenesis { .. }
        | Action::SendGenesis { .. }
        | Action::MarkVolumes { .. }
        | Action::RecordOutages { .. }
        | Action::HandOver { .. }
        | Action::ChangeMembers { .. }
        | Action::Join { .. } => AT_ONCE,
    }
}

/// Returns half a second, doubled for each further failure up to a minute, plus jitter.
fn backoff(attempts: u32, random: u8) -> Duration {
    let doublings = attempts.saturating_sub(1).min(7);
    let base = Duration::from_millis(500) * 2_u32.saturating_pow(doublings);
    jitter(base.min(Duration::from_secs(60)), random)
}

/// Adds up to a quarter to `delay`, so that services that started waiting together drift apart.
fn jitter(delay: Duration, random: u8) -> Duration {
    delay + delay / 4 * u32::from(random) / 255
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn due_reconciles_run_in_order_until_the_operator_stops() {
        let (turns, started) = (Arc::new(Semaphore::new(1)), std::sync::Mutex::new(Vec::new()));
        let reconcile = async |number: u32| {
            started.lock().unwrap().push(number);
            tokio::task::yield_now().await;
            if number == 9 {
                turns.close();
            }
            Ok(Next::requeue(SOON))
        };
        let due = (0..20).map(|number| in_turn(turns.clone(), move || reconcile(number)));
        futures::future::try_join_all(due).await.unwrap();
        assert_eq!(*started.lock().unwrap(), Vec::from_iter(0..10));
    }

    #[test]
    fn backoff_grows_to_a_minute_and_never_overflows() {
        assert_eq!(backoff(1, 0), Duration::from_millis(500));
        assert_eq!(backoff(2, 0), Duration::from_secs(1));
        assert_eq!(backoff(8, 0), Duration::from_secs(60));
        assert_eq!(backoff(u32::MAX, 255), Duration::from_secs(75));
    }

    #[test]
    fn delay_of_a_wait_grows_up_to_the_poll_interval() {
        let (start, poll, mut state) = (Instant::now(), Duration::from_secs(10), ServiceState::default());
        let mut at = |second: u64, outcome: Outcome, random: u8| {
            delay(&outcome, &mut state, poll, start + Duration::from_secs(second), random).expect("a delay")
        };
        let waiting = || Outcome::Waiting(Wait::NoLeader);
        assert_eq!(at(0, waiting(), 0), SOON);
        assert_eq!(at(4, waiting(), 0), SOON);
        assert_eq!(at(20, waiting(), 0), Duration::from_secs(5));
        assert_eq!(at(3600, waiting(), 0), poll);
        assert_eq!(at(3600, waiting(), 255), poll + poll / 4);
        // A pod becomes stable within seconds, however long it took to become ready.
        assert_eq!(at(3600, Outcome::Waiting(Wait::Stabilizing(vec![2])), 255), SOON);
        assert_eq!(at(3600, Outcome::Converged, 255), poll);
        assert_eq!(at(3601, waiting(), 0), SOON, "a new wait starts from zero");
    }

    #[test]
    fn pod_maps_to_its_resource_by_label() {
        let pod: PartialObjectMeta<Pod> = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "kv-0", "namespace": "apps", "labels": {"app.kubernetes.io/instance": "kv"}}
        }))
        .expect("a pod");
        assert_eq!(service_of(&pod), Some(ObjectRef::new("kv").within("apps")));
    }
}
