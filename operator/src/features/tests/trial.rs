//! Tests of the trial that precedes the replacement of a service's only replica.

use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use crate::build::command_pod::typed;
use crate::build::tests::objects;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::cluster::namespace::Cluster;
use crate::conditions;
use crate::decide::hold::HoldCause;
use crate::features::trial::Trial;
use crate::model::observed::Observed;
use crate::model::validate::Service;
use crate::model::validate::tests::genesis;

/// A service whose only pod is outdated, and has 100m of CPU and 1Gi of memory.
struct World {
    service: Service,
    observed: Observed,
    trial: Trial,
    now: Instant,
    /// The body of the last write.
    written: Value,
}

impl World {
    fn new(fields: &str) -> Self {
        let service = Service { replicas: 1, recorded: Some(genesis(1)), ..super::with(fields) };
        let mut observed = conditions::tests::observed(3);
        observed.pods.retain(|ordinal, _| *ordinal == 0);
        let pod = observed.pods.get_mut(&0).expect("a pod");
        pod.revision = "old".into();
        let members = pod.replica.as_mut().and_then(|replica| replica.members.as_mut()).expect("members");
        members.configuration = genesis(1).configuration();
        observed.objects = objects(&service).into_iter().map(|object| (object.key(), object)).collect();
        let container = json!({"name": "replica", "resources": {"requests": {"cpu": "100m", "memory": "1Gi"}}});
        observed.details.pods.insert(0, typed(json!({"spec": {"containers": [container]}})));
        observed.details.claims.insert(0, typed(json!({"spec": {"volumeName": "pv"}})));
        World { service, observed, trial: Trial::default(), now: Instant::now(), written: Value::Null }
    }

    /// Returns a trial pod of this revision and age, whose container has this status.
    fn pod(&self, revision: &str, seconds: u64, mut container: Value) -> Value {
        (container["name"], container["image"]) = (json!("replica"), json!("typo"));
        json!({"status": {"containerStatuses": [container]}, "metadata": {
            "name": "trial", "ownerReferences": [self.service.owner], "annotations": {"lockstep.dev/revision": revision},
            "creationTimestamp": (Timestamp::now() - Duration::from_secs(seconds)).to_string(),
        }})
    }

    /// Returns the cause of the hold, and the methods of the requests about pods. A new pod gets the reply `created`.
    async fn step_with(&mut self, pods: &[Value], created: Reply) -> (Option<HoldCause>, String) {
        let pods = json!({"metadata": {}, "items": pods});
        let api = FakeApi::new(move |method: &str, path: &str| match method {
            "POST" => created.clone(),
            "DELETE" => Reply::NotFound,
            _ if path.contains("/pods") => Reply::Ok(pods.clone()),
            _ => Reply::Ok(json!({"spec": {"nodeAffinity": {"required": nodes(&[&["volume"]])}}})),
        });
        let cluster = Cluster { context: &api.context(), service: &self.service };
        let hold = self.trial.step(&cluster, &self.observed, self.now).await;
        assert!(hold.iter().all(|hold| hold.prevents_restarts));
        let requests = Vec::from_iter(api.requests().into_iter().filter(|(line, _)| line.contains("/pods")));
        self.written = requests.last().map(|(_, body)| body.clone()).unwrap_or_default();
        let methods = Vec::from_iter(requests.iter().filter_map(|(line, _)| line.split(' ').next()));
        (hold.map(|hold| hold.cause), methods.join(" "))
    }

    async fn step(&mut self, pods: &[Value]) -> (Option<HoldCause>, String) {
        self.step_with(pods, Reply::Ok(json!({"metadata": {}}))).await
    }
}

/// Returns a node selector whose terms require these labels.
fn nodes(terms: &[&[&str]]) -> Value {
    let exists = |key: &&str| json!({"key": key, "operator": "Exists"});
    let term = |keys: &&[&str]| json!({"matchExpressions": Vec::from_iter(keys.iter().map(exists)), "matchFields": []});
    json!({"nodeSelectorTerms": Vec::from_iter(terms.iter().map(term))})
}

fn waits(requests: &str) -> (Option<HoldCause>, String) {
    (Some(HoldCause::Untried(None)), requests.to_owned())
}

fn unpullable() -> Value {
    json!({"state": {"waiting": {"reason": "ImagePullBackOff"}}})
}

#[tokio::test]
async fn only_replica_is_kept_until_a_trial_has_started_and_is_gone() {
    let mut world = World::new("");
    assert_eq!(world.step(&[]).await, waits("GET POST"));
    assert_eq!(world.step(&[world.pod("new", 1, json!({"started": false}))]).await, waits("GET"));
    let mut started = world.pod("new", 2, json!({"started": true}));
    assert_eq!(world.step(&[started.clone()]).await, waits("GET DELETE"));
    started["metadata"]["deletionTimestamp"] = json!(Timestamp::now().to_string());
    assert_eq!(world.step(&[started]).await, waits("GET"));
    assert_eq!(world.step(&[]).await, (None, "GET".into()));
    assert_eq!(world.step(&[]).await, (None, String::new()));
    world.observed.revision.as_mut().expect("a revision").update_revision = "newer".into();
    assert_eq!(world.step(&[]).await, waits("GET POST"));
}

#[tokio::test]
async fn failed_trial_is_reported_until_the_spec_is_corrected_or_reverted() {
    let (mut world, finding) = (World::new(""), "pod trial cannot pull image typo".to_owned());
    assert_eq!(
        world.step(&[world.pod("new", 5, unpullable())]).await.0,
        Some(HoldCause::Untried(Some(finding.clone())))
    );
    let failed = [world.pod("new", 90, unpullable())];
    assert_eq!(world.step(&failed).await, (Some(HoldCause::TrialFailed(finding)), "GET".into()));
    assert_eq!(world.step(&[world.pod("former", 9, json!({"started": true}))]).await, waits("GET DELETE"));
    assert_eq!(world.step(&[]).await, waits("GET POST"));

    (world.trial, world.observed.revision.as_mut().expect("a revision").update_revision) =
        (Trial::default(), "old".into());
    assert_eq!(world.step(&failed).await, (None, "GET DELETE".into()));
}

#[tokio::test]
async fn service_with_a_spare_voter_or_without_a_ready_one_gets_no_trial() {
    let mut world = World::new("");
    world.observed.pods.get_mut(&0).expect("a pod").replica = None;
    assert_eq!(world.step(&[]).await, (None, "GET".into()));
    (world.service, world.observed.pods) = (super::with(""), conditions::tests::observed(3).pods);
    world.observed.pods.values_mut().for_each(|pod| pod.revision = "old".into());
    assert_eq!(world.step(&[]).await, (None, String::new()));
}

#[tokio::test]
async fn only_a_lasting_rejection_lets_the_rollout_go_on_without_a_trial() {
    for (reply, is_skipped) in [(Reply::Forbidden, true), (Reply::Failure(500, "Internal", "down".into()), false)] {
        let mut world = World::new("");
        assert!(world.step_with(&[], reply.clone()).await.0.is_some());
        world.now += Duration::from_secs(10);
        assert_eq!(world.step_with(&[], reply).await.0.is_none(), is_skipped);
    }
}

#[tokio::test]
async fn trial_pod_is_apart_from_the_service_and_fits_wherever_the_new_replica_would() {
    let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": nodes(&[&["a"], &["b"]])});
    let affinity = json!({"nodeAffinity": required, "podAntiAffinity": {}});
    let resources = "{requests: {cpu: 2}, limits: {memory: 512Mi}}";
    let mut world = World::new(&format!("pod: {{labels: {{team: a}}, resources: {resources}, affinity: {affinity}}}"));
    world.step(&[]).await;
    let (labels, spec) = (&world.written["metadata"]["labels"], &world.written["spec"]);
    assert_eq!([&labels["team"], &labels["app.kubernetes.io/component"]], ["a", "trial"]);
    assert!(labels["app.kubernetes.io/instance"].is_null() && !spec.to_string().contains("persistentVolumeClaim"));
    let container = &spec["containers"][0];
    assert!(!container["args"].to_string().contains("--peers=kv"), "{container}");
    let expected = json!({"requests": {"cpu": "1900m", "memory": "0"}, "limits": {"memory": "512Mi"}});
    assert_eq!(container["resources"], expected);
    let both = json!({"requiredDuringSchedulingIgnoredDuringExecution": nodes(&[&["a", "volume"], &["b", "volume"]])});
    assert_eq!((&spec["affinity"], &spec["topologySpreadConstraints"]), (&json!({"nodeAffinity": both}), &Value::Null));
}
