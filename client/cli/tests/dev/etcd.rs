//! Tests of a service with etcd's API.

use std::fs;
use std::path::{Path, PathBuf};

use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::{PutRequest, RangeRequest};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

use crate::backup::{Service, Store, ok};
use crate::support::{Dev, command_of, example, lockstep, ports};

fn etcd_example() -> PathBuf {
    example().with_file_name("etcd.yaml")
}

fn client(port: u16) -> KvClient<Channel> {
    KvClient::new(Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap().connect_lazy())
}

/// Puts a value through the first replica, and returns what the second one reads.
#[tokio::main(flavor = "current_thread")]
async fn put_and_get(base: u16, value: &'static str) -> Vec<u8> {
    client(base).put(PutRequest { key: "colour".into(), value: value.into(), ..Default::default() }).await.unwrap();
    let found = client(base + 10).range(RangeRequest { key: "colour".into(), ..Default::default() }).await.unwrap();
    found.into_inner().kvs[0].value.to_vec()
}

#[test]
fn example_serves_etcd_clients_and_other_commands_point_to_etcdctl() {
    let (dir, base) = (TempDir::new().unwrap(), ports());
    let mut dev = Dev::start_of(&etcd_example(), &dir, base);
    let endpoints = [base, base + 10, base + 20].map(|port| format!("127.0.0.1:{port}")).join(",");
    assert_eq!(dev.wait_for("etcdctl"), format!("  etcdctl --endpoints {endpoints} put colour blue"));
    dev.wait_for("Ctrl-C");
    assert!(!dev.output.iter().any(|line| line.contains("lockstep kv")), "{:?}", dev.output);

    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", dev.children()[0].as_raw_nonzero())).unwrap();
    assert!(arguments.contains("\0--etcd-compaction=1h\0--etcd-progress-interval=5s\0"), "{arguments:?}");
    assert_eq!(put_and_get(base, "blue"), b"blue");

    for command in ["put a b", "kv get a", "kv scan", "bench", "load", "call a", "query a", "watch", "machine status"] {
        let result = lockstep(&command.split(' ').chain(["--endpoints", &endpoints]).collect::<Vec<_>>());
        let error = String::from_utf8_lossy(&result.stderr);
        assert!(result.status.code() == Some(2) && error.contains("use etcdctl"), "{command}: {error}");
    }
}

#[tokio::test]
async fn restore_with_keep_revisions_continues_at_the_next_revision() {
    let resource = fs::read_to_string(etcd_example()).unwrap().replace("replicas: 3", "replicas: 1");
    let [source, target] =
        [&[][..], &["--await-restore"]].map(|it| Service::of(&resource, TempDir::new().unwrap(), it));
    let put = async |service: &Service| {
        let request = PutRequest { key: "colour".into(), ..Default::default() };
        client(service.base).put(request).await.unwrap().into_inner().header.unwrap().revision
    };
    let (store, saved) = (Store::directory(&source.dir), put(&source).await);
    ok(source.at(store.command(&["create"])));
    ok(target.at(store.command(&["restore", "--keep-revisions"])));
    assert_eq!(put(&target).await, saved + 1);
}

#[test]
fn suggested_commands_use_the_certificates() {
    let (dir, base) = (TempDir::new().unwrap(), ports());
    let file = dir.path().join("service.yaml");
    let resource = fs::read_to_string(etcd_example()).unwrap().replace("replicas: 3", "replicas: 1");
    fs::write(&file, resource + "  tls: {clients: Required}\n").unwrap();
    let mut dev = Dev::start_of(&file, &dir, base);
    for variable in ["ETCDCTL_CACERT=", "ETCDCTL_CERT=", "ETCDCTL_KEY="] {
        let line = dev.wait_for(variable);
        assert!(Path::new(line.split_once('=').unwrap().1).is_file(), "{line}");
    }
    assert_eq!(dev.next_line(), format!("  etcdctl --endpoints https://127.0.0.1:{base} put colour blue"));
}

#[test]
fn settings_reach_the_replicas() {
    let (dir, base) = (TempDir::new().unwrap(), ports());
    let file = dir.path().join("service.yaml");
    let settings = "maxTxnOps: 500; tokenTtl: 1h; clientCertificateOptional: true; commonNameUsers: true";
    let resource = fs::read_to_string(etcd_example()).unwrap().replace("replicas: 3", "replicas: 1");
    fs::write(&file, resource.replace("compaction: 1h", &settings.replace("; ", "\n    ")) + "  tls: {}\n").unwrap();
    let mut dev = Dev::start_of(&file, &dir, base);
    dev.wait_for("Ctrl-C");
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", dev.children()[0].as_raw_nonzero())).unwrap();
    for option in ["max-txn-ops=500", "token-ttl=1h", "client-certificate-optional", "common-name-users"] {
        assert!(arguments.contains(&format!("\0--etcd-{option}\0")), "{arguments:?}");
    }
}

#[test]
fn demo_is_refused_before_anything_is_created() {
    let dir = TempDir::new().unwrap();
    let result = command_of(&etcd_example(), &dir, ports(), &["--demo"]).output().unwrap();
    let error = String::from_utf8_lossy(&result.stderr);
    assert!(result.status.code() == Some(2) && error.contains("use etcdctl"), "{error}");
    assert!(!dir.path().join(".lockstep").exists());
}
