//! Tests of startup failures. The replica must print one line with a remedy, exit with code 1 and leave damaged files
//! untouched.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use lockstep_wire::limits;

use crate::service::{Replica, Service, TOKEN, genesis, offer};

/// Starts the replica, expects exit code 1 and returns the last line of its output.
async fn refusal(replica: &mut Replica) -> String {
    let before = replica.log().len();
    replica.start();
    let status = replica.exited().await;
    assert_eq!(status.code(), Some(1), "{}", replica.log());
    let log = replica.log()[before..].to_owned();
    assert!(!log.contains("panicked"), "{log}");
    log.lines().last().expect("the replica printed an error").to_owned()
}

#[tokio::test]
async fn port_in_use_is_reported() {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    let ip = replica.ip;
    for (purpose, port, option) in [
        ("clients", limits::CLIENT_PORT, "--client-listen"),
        ("peers", limits::PEER_PORT, "--peer-listen"),
        ("metrics", limits::METRICS_PORT, "--metrics-listen"),
    ] {
        let _taken = TcpListener::bind((ip, port)).expect("bind the port");
        assert_eq!(
            refusal(replica).await,
            format!(
                "lockstep replica: failed to listen for {purpose} on {ip}:{port}: the address is in use; \
                 stop the process that uses it, or choose another address with {option}"
            )
        );
    }
    assert!(!replica.data.exists(), "a failed start must not create an identity");
}

#[test]
fn data_dir_option_is_required() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let program = env!("CARGO_BIN_EXE_lockstep-replica");
    let done =
        Command::new(program).env_clear().current_dir(&folder).arg("--parent-pid=1").output().expect("run the replica");
    assert_eq!(done.status.code(), Some(2), "the data directory has no default");
    let text = String::from_utf8(done.stderr).expect("text");
    assert!(text.contains("required") && text.contains("--data-dir <DIR>"), "{text}");
}

#[tokio::test]
async fn uncreatable_data_directory_is_reported() {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    fs::write(&replica.data, "in the way").expect("create the file");
    let line = refusal(replica).await;
    let path = replica.data.display();
    assert!(line.starts_with(&format!("lockstep replica: failed to create data directory {path}: ")), "{line}");
    assert!(line.ends_with("choose a directory that this user can create"), "{line}");
}

#[tokio::test]
async fn data_directory_of_a_running_replica_is_refused() {
    let mut service = Service::without_genesis(1).await;
    let mut other = Service::stopped(1);
    other.replicas[0].option(&format!("--data-dir={}", service.replicas[0].data.display()));
    let line = refusal(&mut other.replicas[0]).await;
    assert!(line.contains("is held by another process; stop that one, or choose another data directory"), "{line}");
    assert!(service.replicas[0].is_running());
}

#[tokio::test]
async fn damaged_identity_is_refused() {
    let mut service = Service::without_genesis(1).await;
    let replica = &mut service.replicas[0];
    replica.kill();
    let file = replica.data.join("identity");
    let mut bytes = fs::read(&file).expect("the file exists");
    bytes[5] ^= 3;
    fs::write(&file, &bytes).expect("modify the file");
    // Damage the copy too, or the replica would recover from it.
    fs::write(replica.data.join("identity.copy"), &bytes).expect("modify the file");
    let line = refusal(replica).await;
    assert!(line.starts_with("lockstep replica: file identity in the data directory is damaged"), "{line}");
    assert_eq!(fs::read(&file).expect("the file still exists"), bytes);
}

#[tokio::test]
async fn missing_identity_is_refused() {
    let mut service = Service::bootstrapped(1).await;
    let replica = &mut service.replicas[0];
    replica.kill();
    for file in ["identity", "identity.copy"] {
        fs::remove_file(replica.data.join(file)).expect("the file exists");
    }
    let line = refusal(replica).await;
    assert!(line.contains("but no file identity"), "{line}");
    assert!(line.ends_with("give this replica an empty directory so that it joins as a new replica"), "{line}");
}

#[tokio::test]
async fn damaged_log_of_single_voter_is_refused() {
    let mut service = Service::bootstrapped(1).await;
    let replica = &mut service.replicas[0];
    for index in 0..20 {
        replica.put(&format!("key-{index}"), "value").await.expect("the single voter serves");
    }
    replica.kill();
    replica.damage_log("key-3");
    let line = refusal(replica).await;
    assert!(line.starts_with("lockstep replica: log batch "), "{line}");
    assert!(line.contains("is damaged"), "{line}");
}

#[tokio::test]
async fn missing_log_is_refused() {
    let mut service = Service::bootstrapped(1).await;
    let replica = &mut service.replicas[0];
    replica.put("key", "value").await.expect("the single voter serves");
    replica.kill();
    for entry in fs::read_dir(&replica.data).expect("the file exists") {
        let path = entry.expect("list the directory").path();
        if path.extension().is_some_and(|extension| extension == "log") {
            fs::remove_file(path).expect("modify the file");
        }
    }
    let line = refusal(replica).await;
    assert!(line.contains("is gone from the data directory"), "{line}");
}

#[tokio::test]
async fn log_of_another_replica_is_refused() {
    let mut service = Service::without_genesis(2).await;
    for (index, replica) in service.replicas.iter().enumerate() {
        let me = replica.up().await.replica;
        let genesis = genesis(index as u8 + 1, vec![me]);
        assert!(offer(replica, &genesis, TOKEN).await.expect("a valid genesis"));
    }
    service.replicas.iter_mut().for_each(Replica::kill);
    let log = "wal-000000000001.log";
    fs::copy(service.replicas[1].data.join(log), service.replicas[0].data.join(log)).expect("copy the file");
    let line = refusal(&mut service.replicas[0]).await;
    assert!(line.starts_with(&format!("lockstep replica: log segment {log} belongs to service ")), "{line}");
    assert!(line.ends_with("give this replica its own data directory, or an empty one"), "{line}");
}

#[tokio::test]
async fn missing_token_file_is_reported() {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    replica.option("--admin-token-file=/nowhere/token");
    let line = refusal(replica).await;
    assert!(line.starts_with("lockstep replica: failed to read the admin token from /nowhere/token: "), "{line}");
}

#[tokio::test]
async fn election_shorter_than_four_heartbeats_is_refused() {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    replica.option("--election-ms=100");
    assert_eq!(
        refusal(replica).await,
        "lockstep replica: --election-ms: 100 ms is less than four heartbeats of 50 ms; \
         a delayed heartbeat would trigger an election"
    );
}
