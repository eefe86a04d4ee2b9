//! Tests of a recovery at one of several sites.

use lockstep_client::{ReplicaStatus, SiteStatement};
use lockstep_types::{Height, Slot, View};

use super::*;
use crate::commands::status::values;
use crate::view::Row;

const SITES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// What the one replica of a site answers.
#[derive(Clone, Copy, Debug)]
enum Answer {
    Ready,
    /// It has no leader, and has this current round and this head.
    Data(u64, u64),
    Loading,
    Empty,
    Silent,
}
use Answer::*;

/// The log of the local volume ends in round 2, at height 30.
const EQUAL: Answer = Data(2, 30);

fn replica_id(site: usize) -> ReplicaId {
    fixtures::id(u8::try_from(site).unwrap() + 1)
}

/// Returns the resource of site a, in a service with one voter at each of this many sites.
fn site_a(sites: usize) -> ReplicatedService {
    let listed: Vec<Value> = SITES[..sites].iter().map(|name| json!({"name": name, "addresses": [name]})).collect();
    let member = |site: usize| {
        let pod = if site == 0 { "kv-0".to_owned() } else { format!("{}/kv-0", SITES[site]) };
        json!({"pod": pod, "slot": site + 1, "replicaId": replica_id(site).to_string()})
    };
    let members: Vec<Value> = (0..sites).map(member).collect();

    let mut resource = json!(service(""));
    resource["spec"]["replicas"] = 1.into();
    resource["spec"]["faultModel"] = if sites == 4 { "Byzantine" } else { "Crash" }.into();
    resource["spec"]["site"] = json!({"name": "a", "sites": listed});
    resource["spec"]["tls"] =
        json!({"clients": "Required", "secrets": {"replica": "r", "admin": "admin"}, "serviceName": "apps/kv"});
    resource["status"] = json!({"serviceId": fixtures::genesis().service.to_string(), "members": members});
    serde_json::from_value(resource).unwrap()
}

fn set_available(service: &mut ReplicatedService, status: &str) {
    let condition = json!({"type": "Available", "status": status, "reason": "", "message": "",
                           "lastTransitionTime": "2027-01-15T08:00:00Z"});
    service.status.as_mut().unwrap().conditions = vec![serde_json::from_value(condition).unwrap()];
}

/// Returns what `lockstep status` prints if the sites, from a on, give these answers.
fn status_output(answers: &[Answer]) -> Value {
    let row = |(site, answer): (usize, &Answer)| {
        let address = if site == 0 { "10.0.0.1:7400".to_owned() } else { format!("{}:7400", SITES[site]) };
        let member =
            ReplicaStatus { service: Some(fixtures::genesis().service), ..ReplicaStatus::unborn(replica_id(site), 1) };
        let with_log = |round, head| ReplicaStatus {
            view: View::new(round, Slot::new(1)),
            head: Height::new(head),
            ..member.clone()
        };
        let status = match *answer {
            Ready => ReplicaStatus { not_ready: None, ..with_log(2, 30) },
            Data(round, head) => with_log(round, head),
            Loading => member.clone(),
            Empty => ReplicaStatus::unborn(replica_id(site + 100), 1),
            Silent => return Row::new(address, None, Err("timed out".to_owned())),
        };
        let statement = SiteStatement { name: SITES[site].to_owned(), ..SiteStatement::default() };
        Row { site: Some(statement), ..Row::new(address, Some(status.replica), Ok(status)) }
    };
    values(&answers.iter().enumerate().map(row).collect::<Vec<_>>())
}

/// The cluster of site a.
struct Site {
    resource: ReplicatedService,
    /// The logs of the pods that ask the other sites, in their order. The last one repeats.
    logs: Vec<String>,
    is_pod_ready: bool,
    has_volume: bool,
}

impl Site {
    fn new(answers: &[Answer]) -> Self {
        let log = format!("{}\nlockstep: there is no leader\n", status_output(answers));
        Site { resource: site_a(answers.len()), logs: vec![log], is_pod_ready: false, has_volume: true }
    }

    fn volume_report(&self) -> Value {
        let status = self.resource.status.as_ref().unwrap();
        let voters: Vec<&String> = status.members.iter().map(|member| &member.replica_id).collect();
        json!({"volumes": [{
            "service": status.service_id, "replica": voters[0], "voters": voters,
            "viewRound": 2, "viewLeader": 1, "height": 30, "block": "a".repeat(64),
        }]})
    }

    fn respond(&self, path: &str, line: &str, body: &Value, writes: &[(String, Value)]) -> Option<Value> {
        let list = |items: &[Value]| json!({"metadata": {}, "items": items});
        Some(match line {
            "GET kv" if path.contains("replicatedservices") => json!(self.resource),
            "GET kv-admin-key" => return None,
            "GET persistentvolumeclaims" if self.has_volume => {
                list(&[json!({"metadata": {"name": "data-kv-0"}, "status": {"phase": "Bound"}})])
            }
            "GET persistentvolumeclaims" => list(&[]),
            "POST pods" => {
                let state = json!({"terminated": {"exitCode": 0, "message": self.volume_report().to_string()}});
                let container = json!({"name": "inspection", "state": state});
                json!({"metadata": {"name": "inspect"}, "status": {"containerStatuses": [container]}})
            }
            "GET log of the inspection" => {
                let surveys = writes.iter().filter(|(_, pod)| pod["metadata"]["generateName"] == "inspect-kv-sites-");
                self.logs[surveys.count().min(self.logs.len()) - 1].clone().into()
            }
            _ => return respond(line, body, writes, usize::from(self.is_pod_ready), "Completed"),
        })
    }

    /// Runs the command. Returns its error or "recovered", and its writes. It checks that an error creates no service.
    async fn recover(self, options: &str) -> (String, Vec<(String, Value)>) {
        let resource = self.resource.clone();
        let (access, writes) = serve(move |path, line, body, writes| self.respond(path, line, body, writes));
        let result = recover(&access, &resource, &arguments(options)).await;
        let writes = writes.lock().unwrap().clone();
        let has_created = writes.iter().any(|(line, _)| line == "POST replicatedservices");
        let outcome = match result {
            Ok(()) if has_created => "recovered".to_owned(),
            Ok(()) => "inspected".to_owned(),
            Err(error) => {
                assert!(!has_created, "{error}");
                error.to_string()
            }
        };
        (outcome, writes)
    }

    async fn expect(self, options: &str, expected: &str) {
        let logs = self.logs.clone();
        let (outcome, _) = self.recover(options).await;
        let is_expected = if expected == "recovered" { outcome == expected } else { outcome.contains(expected) };
        assert!(is_expected, "{options}: expected {expected:?}, but got {outcome:?} after {logs:?}");
    }
}

#[tokio::test]
async fn last_site_becomes_a_valid_service_in_one_cluster() {
    let (outcome, writes) = Site::new(&[EQUAL, Empty, Empty]).recover("--yes").await;
    assert_eq!(outcome, "recovered");

    let survey = &writes[0].1["spec"];
    let endpoints = "--endpoints=kv-peers.apps.svc:7400,b:7400,c:7400";
    assert_eq!(
        survey["containers"][0]["command"],
        json!(["/bin/lockstep", "status", endpoints, "--tls=/volume", "--output=json"])
    );
    assert_eq!(survey["volumes"], json!([{"name": "volume", "secret": {"secretName": "admin"}}]));

    let created: ReplicatedService = serde_json::from_value(writes.last().unwrap().1.clone()).unwrap();
    assert_eq!(lockstep_api::resource::validate(&created), Ok(()));
    assert_eq!((created.spec.replicas, &created.spec.site), (3, &None));
    assert_eq!(json!(created.spec.tls)["clients"], "Required");
}

#[tokio::test]
async fn moved_service_is_recovered_at_its_only_site() {
    let mut site = Site::new(&[EQUAL]);
    let member =
        |pod: usize| json!({"pod": format!("kv-{pod}"), "slot": pod + 1, "replicaId": replica_id(pod).to_string()});
    let mut resource = json!(site.resource);
    resource["spec"]["replicas"] = 3.into();
    resource["spec"]["site"]["sites"][0]["addresses"] = json!(["a0", "a1", "a2"]);
    resource["status"]["members"] = (0..3).map(member).collect();
    site.resource = serde_json::from_value(resource).unwrap();
    site.expect("--yes", "recovered").await;
}

#[tokio::test]
async fn live_service_is_never_recovered() {
    for (answers, expected) in [
        ([Ready, Ready, Ready], "a replica at site b is ready"),
        // This site is stopped, has left after a move, or is cut off from the other replicas.
        ([Silent, Ready, Ready], "a replica at site b is ready"),
        ([EQUAL, Silent, Ready], "a replica at site c is ready"),
        ([Ready, Silent, Silent], "a replica at this site is ready"),
    ] {
        for options in ["--yes", "--yes --lost b,c", "--inspect"] {
            // The status is stale, and claims an outage.
            let mut site = Site::new(&answers);
            set_available(&mut site.resource, "False");
            site.expect(options, expected).await;
        }
    }
}

#[tokio::test]
async fn silent_site_must_be_declared_lost() {
    for (answers, options, expected) in [
        ([EQUAL, Silent, Silent], "--yes", "pass --lost b,c"),
        ([EQUAL, Silent, Silent], "--yes --lost b", "site c does not respond"),
        ([EQUAL, Empty, Silent], "--yes", "pass --lost c"),
        ([Silent, Silent, Silent], "--yes", "pass --lost b,c"),
        ([EQUAL, Silent, Silent], "--inspect", "inspected"),
        ([EQUAL, Silent, Silent], "--yes --lost b,c", "recovered"),
        ([Silent, Empty, Silent], "--yes --lost c", "recovered"),
        ([EQUAL, Empty, Empty], "--yes --lost a", "no other site of that name"),
    ] {
        Site::new(&answers).expect(options, expected).await;
    }
}

#[tokio::test]
async fn site_is_silent_if_it_cannot_be_asked_or_only_some_of_its_pods_respond() {
    let lost_quorum = || Site::new(&[EQUAL, Empty, Empty]);
    let failed = Site { logs: vec!["the certificate has expired".to_owned()], ..lost_quorum() };
    failed.expect("--yes", "pass --lost b,c").await;

    let mut larger = lost_quorum();
    larger.resource.spec.site.as_mut().unwrap().sites[2].addresses.push("c1".to_owned());
    larger.expect("--yes", "pass --lost c").await;

    let mut unlisted = Site::new(&[EQUAL, Silent, Silent]);
    unlisted.resource.spec.site = None;
    unlisted.resource.spec.tls = None;
    unlisted.expect("--yes", "pass --lost b,c").await;
}

#[tokio::test]
async fn pods_and_status_count_only_where_a_site_is_silent() {
    for (answers, by_pod, by_status) in [
        ([Silent, Silent, Silent], "a replica at this site is ready", "last reported it as available"),
        ([EQUAL, Empty, Empty], "recovered", "recovered"),
    ] {
        Site { is_pod_ready: true, ..Site::new(&answers) }.expect("--yes --lost b,c", by_pod).await;
        let mut site = Site::new(&answers);
        set_available(&mut site.resource, "True");
        site.expect("--yes --lost b,c", by_status).await;
    }
}

#[tokio::test]
async fn voters_that_only_need_to_meet_are_not_recovered() {
    for answers in [[Silent, EQUAL, Empty], [EQUAL, EQUAL, Silent], [EQUAL, Loading, Empty]] {
        Site::new(&answers).expect("--yes --lost b,c", "2 of the 3 voters still have their data").await;
    }
}

#[tokio::test]
async fn newer_data_at_another_site_is_not_left_behind() {
    for (other, expected) in [
        (Data(2, 31), "site d has newer data, up to height 31 instead of 30"),
        (Data(3, 29), "site d may have newer data"),
        (Loading, "site d may have newer data"),
        (EQUAL, "recovered"),
        (Data(2, 29), "recovered"),
        // A deposed leader has blocks that never committed.
        (Data(1, 40), "recovered"),
    ] {
        Site::new(&[EQUAL, Empty, Empty, other, Empty]).expect("--yes", expected).await;
    }
    let emptied = Site { has_volume: false, ..Site::new(&[Empty, Empty, EQUAL]) };
    emptied.expect("--inspect", "run the command at site c").await;
}

#[tokio::test]
async fn quorum_that_returns_before_the_confirmation_ends_the_recovery() {
    for (later, expected) in [([EQUAL, Ready, Ready], "has a quorum"), ([EQUAL, EQUAL, Empty], "which is a quorum")] {
        let mut site = Site::new(&[EQUAL, Empty, Empty]);
        site.logs.push(status_output(&later).to_string());
        site.expect("--yes", expected).await;
    }
}

#[tokio::test]
async fn byzantine_site_cannot_prevent_a_recovery_but_several_are_believed() {
    for (answers, options, expected) in [
        ([EQUAL, Ready, Empty, Empty], "--yes", "a replica at site b is ready"),
        ([EQUAL, Ready, Empty, Empty], "--yes --lost b", "recovered"),
        ([EQUAL, Data(1, 99), Empty, Empty], "--yes", "site b has newer data"),
        ([EQUAL, Data(1, 99), Empty, Empty], "--yes --lost b", "recovered"),
        ([EQUAL, Data(9, 30), Empty, Empty], "--yes", "recovered"),
        // One site denies that it has data, while it serves with the others.
        ([EQUAL, Empty, Ready, Ready], "--yes --lost c,d", "a replica at site c is ready"),
        ([EQUAL, Empty, Ready, Ready], "--yes --lost c", "a replica at site d is ready"),
    ] {
        Site::new(&answers).expect(options, expected).await;
    }
}

#[tokio::test]
async fn advice_retires_every_site() {
    let advice = retirement_advice(&server(0, "").0, &site_a(3), "kv2");
    assert!(advice.contains("Do both at every site") && advice.contains("Git"), "{advice}");
}
