//! Breaks each thing that a health check vouches for, and asks all of them. `threads` does so for a hung core thread.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use lockstep_etcd::pb;
use lockstep_etcd::pb::cluster_client::ClusterClient;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_tls::{Authority, Identity, Pem, Validity};
use lockstep_types::{Change, Genesis, NotReadyCode};
use lockstep_wire::v1;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::admin::{health, metric};
use crate::certificates::{Ca, HOUR, install, reload, service_name, tls_dir};
use crate::etcd::{put, put_request, start, start_with};
use crate::http::send;
use crate::members::{add, change};
use crate::service::{Replica, Service, TIMEOUT, TOKEN, channel, eventually, with_token};

/// The checks of a replica that is ready.
const READY: [&str; 4] = ["grpc ", "grpc lockstep.ready", "probe lockstep.ready", "gauge lockstep_ready"];
/// Those of one that also executes requests.
const SERVING: [&str; 10] = [
    "grpc lockstep.v1.Machine",
    "field ready",
    "GET /v1/ready",
    "HEAD /v1/ready",
    "OPTIONS /v1/ready",
    "OPTIONS /v1/status",
    "OPTIONS /",
    "GET /readyz",
    "HEAD /readyz",
    "OPTIONS /readyz",
];
/// etcd's checks that any member can pass.
const HEALTHY: [&str; 3] = ["GET /health", "OPTIONS /health", "GET /readyz?exclude=non_learner"];
pub const LIVE: [&str; 3] = ["grpc lockstep.live", "probe lockstep.live", "GET /livez"];

/// Returns the checks that a replica passes only while all is well.
pub fn readiness() -> Vec<&'static str> {
    [&READY[..], &SERVING, &HEALTHY].concat()
}

async fn passes(replica: &Replica, check: &str) -> bool {
    match check.split_once(' ').expect("a kind and a name") {
        ("grpc", name) => health(replica, name).await == ServingStatus::Serving,
        ("probe", name) => {
            let mut kubelet = HealthClient::new(channel(replica.metrics_address(), None));
            let response = kubelet.check(HealthCheckRequest { service: name.to_owned() }).await;
            response.expect("the replica is up").into_inner().status() == ServingStatus::Serving
        }
        ("gauge", name) => metric(replica, name).await == 1.0,
        ("field", name) => {
            let status = send(replica, "GET /v1/status", &[], b"").await.json().await;
            assert!(status.get(name).is_none() || (status[name] == true) == status["not_ready"].is_null(), "{status}");
            status[name] == true
        }
        _ => send(replica, check, &[], b"").await.status == 200,
    }
}

/// Waits until a replica passes some checks and fails others.
pub async fn shows(replica: &Replica, passed: &[&str], failed: &[&str]) {
    let (checks, deadline) = ([passed, failed].concat(), Instant::now() + TIMEOUT);
    loop {
        let results = join_all(checks.iter().map(|check| passes(replica, check))).await;
        let wrong =
            Vec::from_iter(checks.iter().zip(results).filter(|(check, result)| passed.contains(check) != *result));
        if wrong.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "wrong results: {wrong:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn empty_replica_and_one_that_awaits_a_restore_are_live_but_serve_nothing() {
    let mut service = Service::stopped(1);
    service.replicas[0].option("--await-restore");
    service.replicas[0].start();
    service.replicas[0].up().await;
    shows(&service.replicas[0], &LIVE[..2], &readiness()).await;
    service.bootstrap_with(|genesis| genesis.machine = Genesis::ETCD.to_owned()).await;
    shows(&service.replicas[0], &[&READY[..], &LIVE].concat(), &[&SERVING[..], &HEALTHY].concat()).await;
}

#[tokio::test]
async fn shutdown_and_a_lost_quorum_fail_every_check_but_liveness() {
    let mut service = start_with(3, &["--shutdown-delay-ms=600000"]).await;
    let leader = service.leader().await;
    let (stopping, other) = ((leader + 1) % 3, (leader + 2) % 3);
    shows(&service.replicas[stopping], &[&readiness()[..], &LIVE].concat(), &[]).await;
    service.replicas[stopping].signal(Signal::TERM);
    shows(&service.replicas[stopping], &LIVE, &readiness()).await;

    [stopping, leader].into_iter().for_each(|index| service.replicas[index].kill());
    let is_leaderless = || async { service.replicas[other].status().await?.leader.is_none().then_some(()) };
    eventually("the replica has no leader", is_leaderless).await;
    shows(&service.replicas[other], &LIVE, &readiness()).await;
    // A restart does not help, so it must not cause another one.
    service.replicas[other].kill();
    service.replicas[other].start();
    service.replicas[other].up().await;
    shows(&service.replicas[other], &LIVE, &readiness()).await;
}

#[tokio::test]
async fn standby_and_removed_member_are_not_ready() {
    let mut service = start(1).await;
    let index = service.newcomer();
    service.replicas[index].start();
    let slot = add(&service, index).await;
    shows(&service.replicas[index], &[&HEALTHY[..], &LIVE].concat(), &[&READY[..], &SERVING].concat()).await;
    change(&service, Change::Remove { slot }).await;
    shows(&service.replicas[index], &LIVE, &readiness()).await;
}

/// An idle replica has only the test writes of its disk probe to go by.
#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_disk_that_hangs_or_fails_fails_every_check_but_liveness() {
    let mut service = Service::stopped(1);
    service.newcomer();
    service.replicas.iter_mut().for_each(Replica::start);
    // While this link dangles, the probe tries again and again to create its file.
    let target = |replica: &Replica| replica.data.with_added_extension("obstacle").join("file");
    for replica in &service.replicas {
        replica.up().await;
        symlink(target(replica), replica.data.join("ballast.tmp")).expect("create the link");
    }
    let standby = service.replicas.pop().expect("two replicas");
    service.bootstrap_with(|genesis| genesis.machine = Genesis::ETCD.to_owned()).await;
    service.replicas.push(standby);
    add(&service, 1).await;

    let check = async |replica: &Replica, usual: &[&str]| {
        let (directory, moved) =
            (replica.data.with_added_extension("obstacle"), replica.data.with_added_extension("moved"));
        // Opening a directory fails. Opening a named pipe hangs until it has a reader, and its success removes the link.
        for program in ["mkdir", "mkfifo"] {
            shows(replica, usual, &[]).await;
            fs::create_dir(&moved).expect("create the directory");
            assert!(Command::new(program).arg(moved.join("file")).status().expect("a basic tool").success());
            fs::rename(&moved, &directory).expect("move the directory");
            shows(replica, &LIVE, &readiness()).await;
            if usual != HEALTHY {
                replica.reports(Some(NotReadyCode::DiskStalled)).await;
            }
            fs::rename(&directory, &moved).expect("move the directory");
            drop(fs::File::options().read(true).write(true).open(moved.join("file")));
            fs::remove_dir_all(&moved).expect("remove the directory");
        }
        shows(replica, usual, &[]).await;
    };
    let all = readiness();
    tokio::join!(check(&service.replicas[0], &all), check(&service.replicas[1], &HEALTHY));
}

#[tokio::test]
async fn full_store_raises_the_alarm_until_space_is_freed() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let quota = v1::SetQuotaRequest { quota_bytes: 2 << 20 };
    replica.admin().set_quota(with_token(quota, TOKEN)).await.expect("the quota is set");
    let (mut kv, value) = (KvClient::new(replica.channel()), "v".repeat(100_000));
    let alarms = async || {
        let mut maintenance = MaintenanceClient::new(replica.channel());
        let alarms = maintenance.alarm(pb::AlarmRequest::default()).await.expect("a list").into_inner().alarms;
        let errors = maintenance.status(pb::StatusRequest {}).await.expect("a status").into_inner().errors;
        assert_eq!(errors.iter().filter(|error| error.contains("NOSPACE")).count(), alarms.len(), "{errors:?}");
        Vec::from_iter(alarms.iter().map(pb::AlarmMember::alarm))
    };
    assert_eq!(alarms().await, []);
    let mut revision = 0;
    while let Ok(response) = kv.put(put_request("key", &value)).await {
        revision = response.into_inner().header.expect("a header").revision;
    }
    let others = ["GET /health?exclude=NOSPACE", "GET /readyz", "GET /livez"];
    shows(replica, &others, &["GET /health", "GET /health?serializable=true"]).await;
    assert_eq!(alarms().await, [pb::AlarmType::Nospace]);

    kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("a compaction passes");
    shows(replica, &["GET /health"], &[]).await;
    assert_eq!(alarms().await, []);
}

#[tokio::test]
async fn expiry_of_an_intermediate_ca_is_announced_and_ends_the_readiness() {
    let root = Ca::new();
    let service = root.bootstrapped(1, &[]).await;
    let (replica, checks) = (&service.replicas[0], &READY[2..]);
    let ca_expiry = || metric(replica, "lockstep_tls_ca_expiry_timestamp_seconds");
    let seconds = |ca: &Authority| ca.info().not_after.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() as f64;
    let authority = |lifetime| Authority::generate(Validity::starting(SystemTime::now(), lifetime)).expect("a CA");

    // A trusted CA that has not issued the certificate does not count.
    let both = [root.0.certificate(), authority(48 * HOUR).certificate()].concat();
    reload(replica, &Pem { ca: both.into(), ..root.replica_files() }).await;
    assert_eq!(ca_expiry().await, seconds(&root.0));

    // If the machine stalls, the chain expires before the replica has loaded it.
    eventually("the metric shows the intermediate CA", || async {
        let issuer = Ca(authority(Duration::from_secs(3)));
        let files = issuer.issue(&Identity::replica(service_name()), Validity::starting(SystemTime::now(), HOUR));
        let certificate = [files.certificate, root.0.cross_sign(&issuer.0).expect("a certificate").into()].concat();
        install(&tls_dir(replica), &Pem { certificate, ca: root.0.certificate().into(), key: files.key });
        while SystemTime::now() < issuer.0.info().not_after && ca_expiry().await != seconds(&issuer.0) {
            sleep(Duration::from_millis(50)).await;
        }
        (ca_expiry().await == seconds(&issuer.0)).then_some(())
    })
    .await;
    shows(replica, &["probe lockstep.live"], checks).await;
    reload(replica, &root.replica_files()).await;
    shows(replica, checks, &[]).await;
}

/// Returns for each URL of the members whether it accepts connections, as `etcdctl endpoint health --cluster` does.
async fn cluster_health(replica: &Replica) -> Vec<bool> {
    let list = ClusterClient::new(replica.channel()).member_list(pb::MemberListRequest { linearizable: true }).await;
    let mut results = Vec::new();
    for url in list.expect("a list").into_inner().members.into_iter().flat_map(|member| member.client_ur_ls) {
        let url: tonic::transport::Uri = url.parse().expect("a URL");
        results.push(TcpStream::connect(url.authority().expect("an address").as_str()).await.is_ok());
    }
    results.sort_unstable();
    results
}

#[tokio::test]
async fn member_list_exposes_a_dead_voter_after_a_restart() {
    let mut service = start(3).await;
    service.replicas[1..].iter_mut().for_each(Replica::kill);
    service.replicas[1].start();
    service.leader().await;
    put(&service.replicas[1], "key", "").await;
    assert_eq!(cluster_health(&service.replicas[1]).await, [false, true, true]);
}

#[tokio::test]
async fn replica_that_listens_on_all_interfaces_lists_an_address() {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    replica.option("--client-listen=0.0.0.0:0");
    replica.start();
    let port: u16 = eventually("the replica logs its port", || async {
        let log = replica.log();
        log.split_once("client_address=")?.1.split_once(' ')?.0.rsplit_once(':')?.1.parse().ok()
    })
    .await;
    let address = format!("{}:{port}", replica.ip);
    let mut admin = v1::admin_client::AdminClient::new(channel(address.clone(), None));
    let id = admin.status(v1::StatusRequest {}).await.expect("a status").into_inner();
    let id = lockstep_wire::StatusReport::try_from(id).expect("a valid status").status.replica;
    let genesis = Genesis { machine: Genesis::ETCD.to_owned(), ..crate::service::genesis(1, vec![id]) };
    admin.genesis(with_token(v1::GenesisRequest { genesis: genesis.encode().into() }, TOKEN)).await.expect("accepted");

    let cluster = ClusterClient::new(channel(address.clone(), None));
    let list = || async { cluster.clone().member_list(pb::MemberListRequest::default()).await.ok() };
    let member = eventually("the members are listed", list).await.into_inner().members.remove(0);
    assert_eq!((member.name, member.client_ur_ls), (address.clone(), vec![format!("http://{address}")]));
    assert!(replica.log().contains("set it with --advertise-client"));
}
