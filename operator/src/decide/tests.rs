//! Table tests for [`decide`], and the fixtures that the submodules share.

mod budget;
mod claims;
mod exhaustive;
mod liveness;
mod members;
mod model_check;
mod rollout;
mod scaling;
mod stranded;

use std::ops::{Deref, DerefMut};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use lockstep_api::quantity::Amount;
use lockstep_types::{NotReadyCode, ReplicaId, Slot, View};
use serde_json::{Value, json};

use super::budget::{least, min_available};
use super::placement::size;
use super::*;
use crate::build;
use crate::observed::{Claim, Members, Owner, Pod, Replica, Revision};
use crate::validate::tests::{example, genesis, service};

const FRESH: ServiceId = ServiceId::from_bytes([9; 16]);
const OTHER: ServiceId = ServiceId::from_bytes([7; 16]);

/// The inputs of a decision. Dereferences to the observed state, which is the part that most tests edit.
#[derive(Clone, Default)]
struct Cluster {
    observed: Observed,
    history: History,
}

impl Deref for Cluster {
    type Target = Observed;

    fn deref(&self) -> &Observed {
        &self.observed
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Observed {
        &mut self.observed
    }
}

impl Cluster {
    /// Sets whether the failure detector considers this pod to be down.
    fn set_down(&mut self, ordinal: usize, down: bool) {
        let uid = self.pods[&ordinal].uid.clone();
        if down {
            self.history.down_pods.insert(uid);
        } else {
            self.history.down_pods.remove(&uid);
        }
    }

    fn stateful_set_mut(&mut self) -> &mut StatefulSet {
        match self.objects.get_mut(&set_key()) {
            Some(Object::StatefulSet(set)) => set,
            other => panic!("no StatefulSet: {other:?}"),
        }
    }

    /// Edits the StatefulSet as JSON, which is shorter for deeply nested fields.
    fn edit_stateful_set(&mut self, edit: impl FnOnce(&mut Value)) {
        let set = self.stateful_set_mut();
        let mut json = serde_json::to_value(&*set).expect("JSON");
        edit(&mut json);
        *set = serde_json::from_value(json).expect("a StatefulSet");
    }
}

fn set_key() -> ObjectKey {
    ObjectKey { kind: Kind::StatefulSet, name: "kv".into() }
}

/// The states of a pod that decisions distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Absent,
    Terminating,
    /// Did not respond in this reconcile only.
    Missed,
    /// Confirmed down by the failure detector.
    Down,
    /// Cannot run, and has never been ready.
    Stuck,
    /// Cannot run and is overdue, but was ready once.
    Crashing,
    /// An initial voter without a genesis.
    Fresh,
    NotReady,
    /// Is loading its log, and reports no membership yet.
    Loading,
    /// Responds, is overdue, and has never been ready.
    NeverReady,
    /// Responds and is overdue, but was ready once.
    LongNotReady,
    /// Confirmed down and overdue.
    LongDown,
    /// Is stuck terminating.
    StuckTerminating,
    Ready,
    Leader,
    /// An empty replica with a new identity, as after the loss of a volume.
    Empty,
    /// A replica of another service.
    Foreign,
}

use State::{
    Absent, Crashing, Down, Empty, Foreign, Fresh, Leader, Loading, LongDown, LongNotReady, Missed, NeverReady,
    NotReady, Ready, Stuck, StuckTerminating, Terminating,
};

fn id(number: usize) -> ReplicaId {
    ReplicaId::from_bytes([u8::try_from(number).expect("small") + 1; 16])
}

fn with_genesis(mut service: Service) -> Service {
    service.recorded = Some(genesis(u8::try_from(service.replicas).expect("small")));
    service
}

fn of_size(replicas: usize) -> Service {
    service(&include_str!("../../../examples/kv.yaml").replace("replicas: 3", &format!("replicas: {replicas}")))
}

/// Returns a cluster with the service's objects and these pods. The flag is true for pods with the current template.
fn cluster(service: &Service, pods: &[(State, bool)]) -> Cluster {
    let mut cluster = cluster_of_pods(pods);
    cluster.objects = build::tests::objects(service).into_iter().map(|object| (object.key(), object)).collect();
    cluster
}

/// Returns a cluster with these pods and no objects.
fn cluster_of_pods(pods: &[(State, bool)]) -> Cluster {
    let mut history = History::default();
    let mut observed = Observed {
        token: Token::Present("token".into()),
        revision: Some(Revision { update_revision: "new".into(), up_to_date: true }),
        size: Some(pods.len()),
        ..Default::default()
    };
    let size = Amount::parse("1Gi");
    for (ordinal, (state, current)) in pods.iter().enumerate() {
        let uid = format!("claim-{ordinal}");
        let claim = Claim { uid, request: size, capacity: size, service: Some(FRESH), ..Claim::default() };
        observed.claims.insert(ordinal, claim);
        if *state == Absent {
            continue;
        }
        let member = Replica {
            id: id(ordinal),
            service: Some(FRESH),
            genesis: Some(genesis(u8::try_from(pods.len()).expect("small"))),
            is_leader: false,
            connected_peers: Default::default(),
            view: View::new(1, Slot::new(1)),
            not_ready: None,
            retired: false,
            diverged: None,
            members: Some(Members {
                configuration: genesis(u8::try_from(pods.len()).expect("small")).configuration(),
                settled: true,
            }),
            caught_up: true,
        };
        let replica = match state {
            Absent | Missed | Down | LongDown | Stuck | Crashing => None,
            Terminating | StuckTerminating | Ready => Some(member),
            Fresh => Some(Replica {
                service: None,
                genesis: None,
                not_ready: Some(NotReadyCode::NotBootstrapped),
                retired: false,
                diverged: None,
                members: None,
                caught_up: false,
                ..member
            }),
            NotReady | NeverReady | LongNotReady => Some(Replica { not_ready: Some(NotReadyCode::NoLeader), ..member }),
            Loading => {
                let not_ready = Some(NotReadyCode::Starting);
                Some(Replica { not_ready, members: None, caught_up: false, ..member })
            }
            Leader => Some(Replica { is_leader: true, ..member }),
            Empty => Some(Replica {
                id: id(100 + ordinal),
                service: None,
                genesis: None,
                not_ready: Some(NotReadyCode::NotBootstrapped),
                retired: false,
                diverged: None,
                members: None,
                caught_up: false,
                ..member
            }),
            Foreign => {
                let genesis = Genesis { service: OTHER, ..genesis(u8::try_from(pods.len()).expect("small")) };
                Some(Replica { service: Some(OTHER), genesis: Some(genesis), ..member })
            }
        };
        observed.pods.insert(
            ordinal,
            Pod {
                uid: format!("uid-{ordinal}"),
                revision: if *current { "new" } else { "old" }.into(),
                terminating: matches!(state, Terminating | StuckTerminating),
                overdue: matches!(state, NeverReady | LongNotReady | LongDown | StuckTerminating | Crashing),
                was_ready: !matches!(state, Fresh | Stuck | NeverReady),
                stable: matches!(state, Ready | Leader),
                stuck: matches!(state, Stuck | Crashing).then(|| "cannot pull the image".into()),
                unschedulable: false,
                stranded: None,
                replica,
            },
        );
        if matches!(state, Down | LongDown | Stuck | Crashing) {
            history.down_pods.insert(format!("uid-{ordinal}"));
        }
    }
    Cluster { observed, history }
}

/// Builds the desired objects and decides.
fn run(service: &Service, cluster: &Cluster) -> Decision {
    // The fixtures leave the budget at its value for the spec. The budget tests and the model check cover its changes.
    let sizing = Sizing { pods: size(service, cluster), ..build::tests::initial_sizing(service) };
    let desired = build::build(service, sizing, cluster.stateful_set());
    decide(service, &desired, cluster, &cluster.history, FRESH)
}

/// Decides as if the objects were up to date.
fn run_pods(service: &Service, cluster: &Cluster) -> Decision {
    decide_pods(service, cluster, &cluster.history, FRESH)
}

/// Summarizes a decision, with the ordinals that it acts on.
fn summary(decision: &Decision) -> String {
    let list = |ordinals: &[usize]| ordinals.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    match decision {
        Decision::Act(Action::CreateToken) => "token".into(),
        Decision::Act(Action::Apply(objects)) => {
            let each = objects.iter().map(|(key, _)| format!("{}/{}", key.kind, key.name));
            format!("apply {}", each.collect::<Vec<_>>().join(","))
        }
        Decision::Act(Action::RecordGenesis { adopted, genesis }) => {
            format!("record {}{}", genesis.voters.len(), if *adopted { " adopted" } else { "" })
        }
        Decision::Act(Action::SendGenesis { targets, .. }) => format!("send {}", list(targets)),
        Decision::Act(Action::HandOver { leader, to, .. }) => format!("transfer {leader}→{to}"),
        Decision::Act(Action::ChangeMembers { leader, change, .. }) => format!("{leader}: {change}"),
        Decision::Act(Action::Join { ordinal, slot, .. }) => format!("join {ordinal} in {slot}"),
        Decision::Act(Action::ReplacePod { ordinal, by: Removal::Eviction, .. }) => format!("evict {ordinal}"),
        Decision::Act(Action::ReplacePod { ordinal, by: Removal::Deletion, .. }) => format!("delete {ordinal}"),
        Decision::Act(Action::ReplaceVolume { ordinal, .. }) => format!("replace volume {ordinal}"),
        Decision::Act(Action::DeleteClaims { claims }) => {
            format!("delete claims {}", list(&claims.iter().map(|(ordinal, _)| *ordinal).collect::<Vec<_>>()))
        }
        Decision::Act(Action::MarkVolumes { claims, .. }) => format!("mark {}", list(claims)),
        Decision::Act(Action::RecordOutages { outages, .. }) => {
            let each = outages
                .iter()
                .map(|(ordinal, outage)| if outage.is_some() { ordinal.to_string() } else { format!("no {ordinal}") });
            format!("outage {}", each.collect::<Vec<_>>().join(","))
        }
        Decision::Act(Action::OwnVolumes { claims, owned, .. }) => {
            let claims: Vec<usize> = claims.iter().map(|(ordinal, _)| *ordinal).collect();
            format!("{} {}", if *owned { "own" } else { "disown" }, list(&claims))
        }
        Decision::Act(Action::GrowVolumes { claims, .. }) => format!("grow {}", list(claims)),
        Decision::Wait(wait) => format!("wait {}", wait.reason()),
        Decision::Refuse(refusal) => format!("refuse {}", refusal.reason()),
        Decision::Converged => "converged".into(),
    }
}

#[track_caller]
fn table(service: &Service, rows: &[(&[(State, bool)], &str)]) {
    for (pods, expected) in rows {
        assert_eq!(summary(&run(service, &cluster(service, pods))), *expected, "{pods:?}");
    }
}

/// A pod with the new (current) template.
const N: bool = true;
/// A pod with an old template.
const O: bool = false;

#[test]
fn new_service_is_built_then_bootstrapped() {
    let service = example();
    let mut empty = Cluster::default();
    assert_eq!(summary(&run(&service, &empty)), "token");
    empty.token = Token::Present("token".into());
    assert_eq!(
        summary(&run(&service, &empty)),
        "apply ServiceAccount/kv,Service/kv-peers,Service/kv,PodDisruptionBudget/kv,StatefulSet/kv"
    );
    table(
        &service,
        &[
            (&[(Absent, N), (Absent, N), (Absent, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Down, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Stuck, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Terminating, N)], "wait ReplicasStarting"),
            (&[(Fresh, N), (Fresh, N), (Fresh, N)], "record 3"),
        ],
    );
}

#[test]
fn genesis_lists_replicas_in_ordinal_order() {
    let service = example();
    let decision = run(&service, &cluster(&service, &[(Fresh, N); 3]));
    let Decision::Act(Action::RecordGenesis { genesis: recorded, adopted: false }) = decision else {
        panic!("{decision:?}")
    };
    assert_eq!(recorded, genesis(3));
    assert_eq!(recorded.validate(), Ok(()));
}

#[test]
fn genesis_is_sent_to_voters_that_lack_it() {
    table(
        &with_genesis(example()),
        &[
            (&[(Fresh, N), (Fresh, N), (Fresh, N)], "send 0,1,2"),
            (&[(Fresh, N), (NotReady, N), (Down, N)], "send 0"),
            (&[(NotReady, N), (NotReady, N), (Down, N)], "wait ReplicasNotReady"),
            (&[(Leader, N), (Ready, N), (Ready, N)], "converged"),
        ],
    );
}

#[test]
fn retained_volumes_are_refused_with_remedies() {
    let service = example();
    table(
        &service,
        &[
            (&[(Foreign, N), (Absent, N), (Down, N)], "refuse VolumesFromAnotherService"),
            (&[(Foreign, N), (Fresh, N), (Fresh, N)], "refuse VolumesFromAnotherService"),
            (&[(Foreign, N), (Foreign, N), (Foreign, N)], "refuse VolumesFromAnotherService"),
        ],
    );
    let decision = run(&service, &cluster(&service, &[(Foreign, N), (Foreign, N), (Foreign, N)]));
    let Decision::Refuse(refusal) = decision else { panic!("{decision:?}") };
    let text = refusal.describe(&service);
    assert!(text.contains(&format!("set spec.serviceId: \"{OTHER}\"")), "{text}");
    assert!(text.contains("data-kv-0, data-kv-1, data-kv-2"), "{text}");
}

#[test]
fn retained_volumes_are_adopted_by_service_id() {
    let mut service = example();
    service.adopt = Some(OTHER);
    table(
        &service,
        &[
            (&[(Foreign, N), (Foreign, N), (Down, N)], "wait ReplicasStarting"),
            (&[(Foreign, N), (Foreign, N), (Foreign, N)], "record 3 adopted"),
            (&[(Foreign, N), (Foreign, N), (Fresh, N)], "record 3 adopted"),
            (&[(Foreign, N), (Fresh, N), (Fresh, N)], "refuse NoQuorumToAdopt"),
            (&[(Fresh, N), (Fresh, N), (Fresh, N)], "refuse NothingToAdopt"),
            (&[(Foreign, N), (Foreign, N), (Ready, N)], "refuse AdoptsAnotherService"),
        ],
    );
    let mut kept = cluster(&service, &[(Foreign, N); 3]);
    for pod in kept.pods.values_mut() {
        let replica = pod.replica.as_mut().expect("a replica");
        replica.genesis = Some(Genesis { service: OTHER, machine: "Other".into(), ..genesis(3) });
    }
    assert_eq!(summary(&run(&service, &kept)), "refuse AdoptsDifferentService");
    service.snapshot_bytes = 1 << 20;
    let decision = run(&service, &cluster(&service, &[(Foreign, N); 3]));
    let Decision::Refuse(refusal @ Refusal::AdoptsDifferent { .. }) = decision else { panic!("{decision:?}") };
    let text = refusal.describe(&service);
    assert!(text.contains("snapshots.everyBytes \"67108864\"; delete this resource"), "{text}");
}

#[test]
fn service_id_that_differs_from_the_genesis_is_refused() {
    let mut service = with_genesis(example());
    service.adopt = Some(OTHER);
    table(&service, &[(&[(Leader, N), (Ready, N), (Ready, N)], "refuse ServiceIdDiffers")]);
}

#[test]
fn volume_of_another_service_after_genesis_is_refused() {
    table(&with_genesis(example()), &[(&[(Leader, N), (Ready, N), (Foreign, N)], "refuse ForeignVolume")]);
}

#[test]
fn cloned_volume_is_refused_before_and_after_genesis() {
    for service in [example(), with_genesis(example())] {
        let state = if service.recorded.is_some() { Ready } else { Fresh };
        let mut cloned = cluster(&service, &[(state, N); 3]);
        cloned.pods.get_mut(&2).and_then(|pod| pod.replica.as_mut()).expect("a replica").id = id(0);
        assert_eq!(summary(&run(&service, &cloned)), "refuse ClonedVolume");
    }
}

#[test]
fn stale_stateful_set_status_is_waited_for() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, O), (Ready, O), (Ready, O)]);
    cluster.revision = Some(Revision { update_revision: "new".into(), up_to_date: false });
    assert_eq!(summary(&run(&service, &cluster)), "wait WaitingForPods");
}

#[test]
fn volumes_grow_unless_a_pod_can_be_replaced() {
    let mut service = with_genesis(example());
    service.size_bytes = Amount::parse("2Gi").expect("a size");
    table(
        &service,
        &[
            (&[(Leader, N), (Ready, N), (Ready, N)], "grow 0,1,2"),
            (&[(Leader, N), (Ready, N), (NotReady, N)], "grow 0,1,2"),
            (&[(Leader, O), (Ready, O), (Ready, O)], "evict 2"),
            (&[(Leader, O), (Ready, O), (NotReady, N)], "grow 0,1,2"),
        ],
    );
}

#[test]
fn only_the_drifted_object_is_applied() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (Ready, N)]);
    let key = ObjectKey { kind: Kind::Service, name: "kv-peers".into() };
    let Some(Object::Service(peers)) = cluster.objects.get_mut(&key) else { panic!("no peer Service") };
    peers.spec.as_mut().expect("a spec").publish_not_ready_addresses = Some(false);
    assert_eq!(summary(&run(&service, &cluster)), "apply Service/kv-peers");
}

#[test]
fn object_mutated_by_a_webhook_is_applied_only_once() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (Ready, N)]);
    cluster
        .edit_stateful_set(|set| set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("mirror/lockstep"));
    assert_eq!(summary(&run(&service, &cluster)), "apply StatefulSet/kv");
    cluster.history.unchanged_objects.insert(set_key());
    assert_eq!(summary(&run(&service, &cluster)), "converged");
    // A change of the desired object is still applied.
    let corrected = Service { image: "localhost/lockstep:corrected".into(), ..service };
    assert_eq!(summary(&run(&corrected, &cluster)), "apply StatefulSet/kv");
}

#[test]
fn foreign_object_is_refused_and_leftover_is_waited_for() {
    let service = example();
    let mut cluster = cluster(&service, &[]);
    cluster.edit_stateful_set(|set| set["metadata"]["ownerReferences"][0]["uid"] = json!("former"));
    assert_eq!(summary(&run(&service, &cluster)), "wait WaitingForDeletion");
    cluster.stateful_set_mut().metadata.owner_references = None;
    assert_eq!(summary(&run(&service, &cluster)), "refuse NameTaken");
    cluster.edit_stateful_set(|set| set["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
    assert_eq!(summary(&run(&service, &cluster)), "wait WaitingForDeletion");
}

#[test]
fn object_with_another_controller_is_refused() {
    let service = example();
    let mut cluster = cluster(&service, &[]);
    let owners = cluster.stateful_set_mut().metadata.owner_references.as_mut().expect("owners");
    owners[0].controller = Some(false);
    let (kind, name, uid) = ("Database".into(), "kv".into(), "other".into());
    owners.push(OwnerReference { kind, name, uid, controller: Some(true), ..Default::default() });
    assert_eq!(summary(&run(&service, &cluster)), "refuse NameTaken");
}

#[test]
fn pod_with_another_owner_blocks_all_pod_actions() {
    for service in [example(), with_genesis(example())] {
        for (owner, expected) in [
            (Owner::FormerSet { overdue: false }, "wait WaitingForDeletion"),
            (Owner::Orphan, "wait WaitingForPods"),
            (Owner::Foreign, "refuse NameTaken"),
        ] {
            for pods in [&[(Fresh, N), (Fresh, N)][..], &[(Leader, O), (Ready, O)], &[(Stuck, O), (Stuck, O)]] {
                let mut cluster = cluster(&service, pods);
                cluster.foreign_pods.insert(2, owner.clone());
                assert_eq!(summary(&run(&service, &cluster)), expected, "{owner:?} {pods:?}");
            }
        }
    }
}

#[test]
fn leftover_pod_stuck_terminating_is_reported_with_remedy() {
    let mut cluster = cluster(&example(), &[(Fresh, N), (Fresh, N)]);
    cluster.foreign_pods.insert(2, Owner::FormerSet { overdue: true });
    let Decision::Wait(wait) = run(&example(), &cluster) else { panic!("a wait") };
    let text = wait.describe(&example());
    assert!(text.contains("Pod kv-2 of a former resource") && text.ends_with("delete pod kv-2 by force"), "{text}");
}

#[test]
fn secret_without_a_token_is_refused() {
    let service = example();
    let mut cluster = cluster(&service, &[]);
    cluster.token = Token::Malformed;
    assert_eq!(summary(&run(&service, &cluster)), "refuse TokenMalformed");
}

#[test]
fn not_ready_reason_is_described_from_its_code() {
    let service = with_genesis(example());
    let message = |code| {
        let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (NotReady, N)]);
        cluster.pods.get_mut(&2).and_then(|pod| pod.replica.as_mut()).expect("a replica").not_ready = Some(code);
        let Decision::Wait(wait) = run(&service, &cluster) else { panic!("a wait") };
        wait.describe(&service)
    };
    assert_eq!(message(NotReadyCode::Lagging), "waiting until kv-2 (lags behind the leader) is ready");
    assert_eq!(message(NotReadyCode::Unknown), "waiting until kv-2 (reason unknown) is ready");
}
