//! Tests a state that is larger than the replica's memory limit.

use futures::{StreamExt, stream};
use lockstep_engine::snapshot_files::packs::pack_number;
use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_types::Genesis;

use crate::admin::metric;
use crate::probe::{call, deploy, request, text};
use crate::service::{Replica, Service, eventually};

const LIMIT: u64 = 256 << 20;
const KEYS: usize = 4_000;
const VALUE_BYTES: usize = 100_000;

fn value(key: usize) -> String {
    format!("{key:08} ").repeat(VALUE_BYTES / 9)
}

/// Writes more than the limit, and reads all of it before and after a restart.
async fn outgrow_memory(
    machine: &str,
    put: impl AsyncFn(&Replica, usize),
    get: impl AsyncFn(&Replica, usize) -> Vec<u8>,
) {
    let mut service = Service::stopped(1);
    service.replicas[0].ulimit = Some(format!("-d {}", LIMIT >> 10));
    service.replicas[0].start();
    service.bootstrap_with(|genesis| genesis.machine = machine.to_owned()).await;
    service.leader().await;
    stream::iter(0..KEYS).for_each_concurrent(8, |key| put(&service.replicas[0], key)).await;
    for _ in 0..2 {
        let replica = &service.replicas[0];
        let check = async |key| assert!(get(replica, key).await == value(key).as_bytes(), "key {key}");
        stream::iter(0..KEYS).for_each_concurrent(8, check).await;
        let usage = replica.status_report().await.and_then(|report| report.usage).expect("the replica reports");
        assert!(usage.on_disk == Some(true) && usage.state_bytes > LIMIT * 3 / 2 - (8 << 20), "{usage:?}");
        let has_read = async || (metric(replica, "lockstep_state_file_reads_total").await > 0.0).then_some(());
        eventually("the metrics count the reads", has_read).await;
        service.replicas[0].kill();
        service.replicas[0].start();
        service.leader().await;
    }
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_key_value_state_outgrows_the_memory() {
    let put = async |replica: &Replica, key: usize| _ = replica.put(&key.to_string(), &value(key)).await.unwrap();
    let get = async |replica: &Replica, key: usize| replica.get(&key.to_string()).await.unwrap().unwrap().into_bytes();
    outgrow_memory(Genesis::MACHINES[0], put, get).await;
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_etcd_state_outgrows_the_memory() {
    let put = async |replica: &Replica, key: usize| {
        let request = pb::PutRequest { key: key.to_string().into(), value: value(key).into(), ..Default::default() };
        KvClient::new(replica.channel()).put(request).await.unwrap();
    };
    let get = async |replica: &Replica, key: usize| {
        let request = pb::RangeRequest { key: key.to_string().into(), ..Default::default() };
        KvClient::new(replica.channel()).range(request).await.unwrap().into_inner().kvs[0].value.to_vec()
    };
    outgrow_memory(Genesis::ETCD, put, get).await;
}

#[tokio::test]
async fn read_error_within_a_call_of_a_guest_is_no_result() {
    let mut service = Service::stopped(3);
    service.replicas[0].option("--spill-bytes=4096");
    service.replicas.iter_mut().for_each(Replica::start);
    service.bootstrap_with(|genesis| genesis.machine = Genesis::WASM.to_owned()).await;
    service.leader().await;
    let (spilled, value) = (&service.replicas[0], |key: usize| format!("{key:0500}"));
    deploy(spilled, &lockstep_guests::probe(1)).await;
    for key in 0..100 {
        assert_eq!(call(spilled, &format!("put {key} {}", value(key))).await, "ok");
    }
    // The guest reads the damaged files in a block first, and then in a query.
    for (round, is_query) in [(1, false), (2, true)] {
        let has_runs = async || (metric(spilled, "lockstep_state_run_bytes").await > 40_000.0).then_some(());
        eventually("the values are on the disk", has_runs).await;
        for file in std::fs::read_dir(&spilled.data).unwrap().map(Result::unwrap) {
            if pack_number(&file.file_name().to_string_lossy()).is_some()
                && let Ok(bytes) = std::fs::read(file.path())
            {
                std::fs::write(file.path(), Vec::from_iter(bytes.iter().map(|byte| byte ^ 1))).unwrap();
            }
        }
        for key in 0..100 {
            let get = || async {
                let (mut machine, request) = (spilled.machine(), request(&format!("get {key}")));
                if is_query { machine.query(request).await } else { machine.call(request).await }.ok().map(text)
            };
            assert_eq!(eventually("the replica answers", get).await, value(key));
        }
        assert!(spilled.log().matches("state-0").count() >= round, "the replica reports the damage");
    }
    let state = async |replica: &Replica| replica.status().await.and_then(|it| Some((it.applied, it.digest?)));
    let agree = async || (state(spilled).await? == state(&service.replicas[1]).await?).then_some(());
    eventually("it has the digest of a replica in memory", agree).await;
}
