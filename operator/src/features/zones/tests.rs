//! Tests for the condition Spread and for the preferred leader zone.

use std::time::Duration;

use lockstep_api::resource::Status;
use lockstep_client::{ReplicaStatus, StatusReport, Warning, WarningKind};
use lockstep_types::{Genesis, NotReadyCode, ReplicaId, Slot, View};
use serde_json::json;

use super::*;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::conditions::tests::{at, observed};
use crate::conditions::{self, DEGRADED, LEADER_IN_PREFERRED_ZONE, SPREAD};
use crate::decide::Decision;
use crate::model::node::{Node, ZONE};
use crate::model::observed::{Members, Pod, Replica};
use crate::model::validate::tests::{byzantine, example, genesis, resource};

/// A healthy service that prefers zone b, and whose first pod leads.
struct World {
    service: Service,
    observed: Observed,
    nodes: Nodes,
    is_idle: bool,
    backoff: TransferBackoff,
    now: Instant,
}

impl World {
    /// `places` names the node of each pod. The letter in a node's name is its zone.
    fn new(places: &str) -> Self {
        Self::of(example(), places)
    }

    fn of(mut service: Service, places: &str) -> Self {
        service.replicas = places.split(' ').count();
        let genesis = Genesis { fault_model: service.fault_model, ..genesis(service.replicas.try_into().unwrap()) };
        let (mut observed, mut nodes) = (observed(3), Nodes::new());
        let pod = std::mem::take(&mut observed.pods).remove(&0).unwrap();
        for (ordinal, name) in places.split(' ').enumerate() {
            let replica = pod.replica.clone().map(|replica| Replica {
                id: genesis.voters[ordinal],
                is_leader: ordinal == 0,
                connected_peers: genesis.voters.iter().copied().collect(),
                members: Some(Members { configuration: genesis.configuration(), settled: true }),
                ..replica
            });
            observed.pods.insert(ordinal, Pod { replica, ..pod.clone() });
            let raw = json!({"metadata": {}, "spec": {"containers": [], "nodeName": name}});
            observed.details.pods.insert(ordinal, serde_json::from_value(raw).unwrap());
            let zone = name.chars().find(char::is_ascii_alphabetic).map(String::from);
            nodes.insert(name.to_owned(), Node::Found { zone, is_cordoned: false });
        }
        (service.recorded, service.consensus.preferred_leader_zone) = (Some(genesis), Some("b".into()));
        World { service, observed, nodes, is_idle: true, backoff: TransferBackoff::default(), now: Instant::now() }
    }

    fn pod(&mut self, ordinal: usize) -> &mut Pod {
        self.observed.pods.get_mut(&ordinal).unwrap()
    }

    fn replica(&mut self, ordinal: usize) -> &mut Replica {
        self.pod(ordinal).replica.as_mut().unwrap()
    }

    fn elect(&mut self, leader: usize) {
        for ordinal in 0..self.service.replicas {
            self.replica(ordinal).is_leader = ordinal == leader;
        }
        self.replica(leader).view = View::new(2, Slot::new(u32::try_from(leader).unwrap() + 1));
    }

    fn plan(&mut self) -> Option<Plan> {
        self.backoff.track(&self.service, &self.observed, &self.nodes, self.is_idle, self.now);
        leader::plan(&self.service, &self.observed, &self.nodes, &self.backoff, self.now)
    }

    /// Lets up to `seconds` pass. Returns the second and the target of the first transfer.
    fn run(&mut self, seconds: u64) -> Option<(u64, usize)> {
        for second in 0..seconds {
            if let Some(Plan::Transfer { to, .. }) = self.plan() {
                return Some((second, to));
            }
            self.now += Duration::from_secs(1);
        }
        None
    }

    fn status(&mut self) -> Status {
        let report = Placement { nodes: self.nodes.clone(), leader: self.plan() };
        conditions::status(&self.service, &self.observed, &Decision::Converged, None, &[&report], &at(1))
    }

    #[track_caller]
    fn expect(&mut self, type_: &str, start: &str) {
        let status = self.status();
        let found = status.condition(type_).map(|it| format!("{} {}: {}", it.status, it.reason, it.message));
        assert!(found.as_deref().unwrap_or("absent").starts_with(start), "{found:?}");
        assert!(conditions::is_ready(&status) && status.condition(DEGRADED).unwrap().status == "False");
    }
}

#[test]
fn crowded_node_or_zone_is_only_a_warning() {
    for (places, expected) in [
        ("a1", "absent"),
        ("1 1 1", "False VotersShareNode: node 1 holds kv-0, kv-1, kv-2, but the service can lose only 1 of its 3"),
        ("1 2 3", "True VotersSpread: the service can lose any one node; not all"),
        ("a1 b1 a1", "False VotersShareNode: node a1 holds kv-0, kv-2,"),
        ("a1 a2 3", "False VotersShareZone: zone a holds kv-0, kv-1,"),
        ("a1 a1 b1 b2 c1", "True VotersSpread: the service can lose any one node or zone"),
        ("a1 a2 a3 b1 b2 c1 c2", "True"),
    ] {
        World::new(places).expect(SPREAD, expected);
    }
    for (places, expected) in [("a1 b1 c1 d1", "True"), ("a1 b1 c1 c2", "False"), ("a1 a2 a3 b1 b2 c1 c2", "False")] {
        World::of(byzantine(4), places).expect(SPREAD, expected);
    }
}

#[test]
fn warning_outlasts_the_replacement_of_a_pod() {
    let mut world = World::new("a1 a2 b1");
    world.service.status = world.status();
    world.observed.pods.remove(&1);
    world.observed.details.pods.remove(&1);
    assert_eq!(world.status().condition(SPREAD).unwrap().reason, "VotersShareZone");
}

#[test]
fn spread_is_not_vouched_for_while_a_voter_has_no_node_or_the_size_changes() {
    let breakages: [fn(&mut World); 2] =
        [|world| drop(world.observed.details.pods.remove(&1)), |world| world.service.replicas = 5];
    for breakage in breakages {
        let mut world = World::new("a1 b1 c1");
        world.service.status = world.status();
        breakage(&mut world);
        assert_eq!(world.status().condition(SPREAD).unwrap().status, "Unknown");
    }
}

#[test]
fn operator_that_may_not_read_nodes_says_so_and_still_counts_by_node() {
    for (places, expected) in [
        ("a1 a1 b1", "False VotersShareNode"),
        ("a1 a2 b1", "True VotersSpread: the service can lose any one node; zones are not checked"),
    ] {
        let mut world = World::new(places);
        world.nodes.values_mut().for_each(|node| *node = Node::Forbidden);
        world.expect(SPREAD, expected);
        world.expect(LEADER_IN_PREFERRED_ZONE, "False ZonesUnreadable");
        world.service.consensus.preferred_leader_zone = None;
        world.expect(LEADER_IN_PREFERRED_ZONE, "absent");
    }
}

#[test]
fn leader_moves_only_from_another_zone_to_a_voter_in_the_preferred_one() {
    for (places, expected, transfer) in [
        ("a1 c1 b1", "False WaitingToMoveLeader", Some((30, 2))),
        ("b1 b2 a1", "True LeaderInZone", None),
        ("a1 c1 d1", "False NoVoterInZone: no voter is in zone b; move", None),
        ("1 2 3", "False NoVoterInZone: no voter is in zone b; give", None),
    ] {
        let mut world = World::new(places);
        world.expect(LEADER_IN_PREFERRED_ZONE, expected);
        assert_eq!(world.run(100), transfer, "{places}");
    }
}

fn warn_of_slow_link(world: &mut World) {
    let mut report = StatusReport::new(ReplicaStatus::unborn(ReplicaId::from_bytes([1; 16]), 1), None);
    report.warnings.push(Warning::new(WarningKind::SlowLink, false, String::new()));
    world.observed.details.reports.insert(1, report);
}

#[test]
fn other_work_or_an_unfit_voter_prevents_a_transfer() {
    let obstacles: [fn(&mut World); 8] = [
        |world| world.is_idle = false,
        |world| world.replica(1).caught_up = false,
        |world| world.replica(1).not_ready = Some(NotReadyCode::Lagging),
        |world| world.replica(0).connected_peers.clear(),
        warn_of_slow_link,
        |world| world.pod(1).terminating = true,
        |world| world.pod(1).stable = false,
        |world| drop(world.nodes.insert("a1".into(), Node::Unknown)),
    ];
    for (number, obstacle) in obstacles.into_iter().enumerate() {
        let mut world = World::new("a1 b1 c1");
        obstacle(&mut world);
        assert_eq!(world.run(100), None, "obstacle {number}");
    }
}

#[test]
fn any_disturbance_restarts_the_wait() {
    let disturbances: [fn(&mut World); 3] =
        [|world| world.is_idle = false, |world| world.elect(2), |world| world.pod(2).uid = "new".into()];
    for disturb in disturbances {
        let mut world = World::new("a1 b1 c1");
        assert_eq!(world.run(29), None);
        disturb(&mut world);
        world.plan();
        world.is_idle = true;
        assert_eq!(world.run(100), Some((30, 1)));
    }
}

#[test]
fn transfers_that_do_not_last_become_rare_until_one_does() {
    let mut world = World::new("a1 b1 b2");
    for (wait, to) in [(30, 1), (60, 2), (120, 1), (240, 2), (480, 1), (960, 2), (1800, 1), (1800, 2)] {
        world.elect(0);
        assert_eq!(world.run(2000), Some((wait, to)));
        world.backoff.attempted(None);
        world.elect(to);
        assert_eq!(world.run(590), None);
    }
    assert_eq!(world.run(20), None);
    world.elect(0);
    assert_eq!(world.run(2000), Some((30, 1)));
}

#[test]
fn failed_transfer_is_reported_and_retried_later() {
    let mut world = World::new("a1 b1 c1");
    world.run(100);
    world.backoff.attempted(Some("timed out".into()));
    world.expect(LEADER_IN_PREFERRED_ZONE, "False LeaderNotMoved: timed out");
    assert_eq!(world.run(100), Some((60, 1)));
    world.service.consensus.preferred_leader_zone = Some("c".into());
    world.expect(LEADER_IN_PREFERRED_ZONE, "False WaitingToMoveLeader");
    assert_eq!(world.run(100), Some((30, 2)));
}

#[tokio::test]
async fn drain_that_the_cache_has_missed_prevents_a_transfer() {
    let server = |is_cordoned: bool| {
        FakeApi::new(move |_: &str, path: &str| {
            let zone = &path.strip_prefix("/api/v1/nodes/").expect("a node")[..1];
            Reply::Ok(json!({"metadata": {"labels": {ZONE: zone}}, "spec": {"unschedulable": is_cordoned}}))
        })
    };
    let World { service, observed, mut backoff, now, .. } = World::new("a1 b1 c1");
    let resource = resource(include_str!("../../../../examples/kv.yaml"));
    let mut context = server(false).context();
    for (second, is_cordoned, reads) in [(0, false, 3), (20, true, 0), (30, true, 3), (40, true, 0)] {
        let (api, now) = (server(is_cordoned), now + Duration::from_secs(second));
        context.no_retry = api.context().no_retry;
        let placement = step(&context, &resource, &service, &observed, true, &mut backoff, now).await;
        assert_eq!((placement.leader, api.requests().len()), (Some(Plan::Wait), reads), "second {second}");
    }
}
