//! Tests of the load generator against a real replica in this process.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use lockstep_client::{AdminClient, Client, ClientOptions, KvOperation, Transaction};
use lockstep_replica::RunError;
use lockstep_types::{FaultModel, Genesis, ServiceId};
use rustix::process::{Signal, getpid, kill_process};
use tokio::task::JoinHandle;

use crate::BenchError;
use crate::api::Api;
use crate::generator::{self, Edge, Load, Measured, Span};
use crate::readback;
use crate::workload::{Source, Values, key};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Few keys keep the test fast.
const KEYS: u64 = 5000;
const TOKEN: &str = "a token for tests";

/// Starts a single-replica service.
async fn replica(folder: &Path) -> (SocketAddr, ServiceId, JoinHandle<Result<(), RunError>>) {
    let [.., high, low] = std::process::id().to_be_bytes();
    let ip = Ipv4Addr::new(127, high % 254 + 1, low, 200);
    let address = |port| SocketAddr::from((ip, port));
    let args = lockstep_replica::Args {
        data_dir: folder.join("data"),
        client_listen: address(7400),
        peer_listen: address(7401),
        metrics_listen: address(7402),
        admin_token: Some(TOKEN.to_owned()),
        tls_dir: Some(folder.join("tls")),
        tls_clients: Some(lockstep_replica::TlsMode::Optional),
        segment_bytes: 8 << 20,
        ..lockstep_replica::Args::default()
    };
    let client = args.client_listen;
    let process = tokio::spawn(lockstep_replica::run(args));
    let admin = AdminClient::connect(&client.to_string(), Some(TOKEN)).expect("an address");
    let service = ServiceId::from_bytes([9; 16]);
    let began = Instant::now();
    loop {
        match admin.status().await {
            Ok(status) if status.is_ready() => return (client, service, process),
            Ok(status) if status.genesis.is_none() => {
                let genesis = Genesis {
                    service,
                    fault_model: FaultModel::Crash,
                    voters: vec![status.replica],
                    machine: Genesis::MACHINES[0].to_owned(),
                    sessions_max: Genesis::SESSIONS_MAX,
                    reply_bytes_max: Genesis::REPLY_BYTES_MAX,
                    snapshot_bytes: Genesis::SNAPSHOT_BYTES,
                };
                admin.genesis(&genesis).await.expect("the replica has no genesis yet");
            }
            Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
        assert!(began.elapsed() < TIMEOUT, "the replica is not ready");
    }
}

struct Bench {
    address: SocketAddr,
    service: ServiceId,
    values: Values,
}

impl Bench {
    fn run(&self, api: Api, connections: usize, each: usize, span: Span, source: Source) -> Measured {
        let load = Load { api, address: self.address, service: self.service, connections, in_flight_each: each };
        let mut edges = Vec::new();
        let measured = generator::run(&load, span, &self.values, source, &AtomicBool::new(false), &mut |edge| {
            edges.push(edge);
            Ok(())
        });
        let measured = measured.unwrap_or_else(|error| panic!("{api:?}: {error}"));
        assert_eq!(edges, [Edge::Begin, Edge::End]);
        assert!(measured.completed > 0 && measured.p50 <= measured.p99, "{measured:?}");
        measured
    }
}

/// This is a single test because stopping the replica takes a signal to the whole process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_writes_are_readable_by_real_clients() {
    let folder = tempfile::tempdir().expect("a folder");
    let certificates = crate::tls::issue(&folder.path().join("tls")).expect("certificates");
    let (address, service, process) = replica(folder.path()).await;
    let bench = Bench { address, service, values: Values::new() };

    let all = tokio::task::block_in_place(|| bench.run(Api::StreamPut, 4, 64, Span::All, Source::each(KEYS)));
    assert_eq!(all.completed, KEYS);
    readback::check(Api::StreamRead, address, &bench.values, KEYS, true).await.expect("each key has its value");
    let client = Client::connect(ClientOptions::new([address.to_string()])).expect("an address");
    let found = client.kv().get(key(77).to_vec()).await.expect("the read succeeds").expect("the key exists");
    assert_eq!((found.version, bench.values.number(&found.value)), (1, Some(77)), "written once");

    for api in [Api::StreamPut, Api::StreamRead] {
        let (load, running) =
            (Load { api, address, service, connections: 2, in_flight_each: 64 }, AtomicBool::new(false));
        let (tls, keys) = (Some(&certificates), Source::each(1000));
        let run = || generator::run_over(tls, &load, Span::All, &bench.values, keys, &running, &mut |_| Ok(()));
        assert_eq!(tokio::task::block_in_place(run).expect("the load runs over TLS").completed, 1000);
    }

    let timed = Span::Timed { warm_up: Duration::from_millis(20), measured: Duration::from_secs(1) };
    tokio::task::block_in_place(|| {
        for (seed, api) in [Api::StreamPut, Api::UnaryPut, Api::StreamRead, Api::UnaryGet].into_iter().enumerate() {
            for (connections, each) in [(1, 1), (1, 64), (3, 64)] {
                bench.run(api, connections, each, timed, Source::random(seed as u64, KEYS));
            }
        }
    });
    readback::check(Api::StreamRead, address, &bench.values, KEYS, false)
        .await
        .expect("each key has a value that was written");

    // Both read APIs detect a value that the generator did not write.
    let load = Load { api: Api::StreamRead, address, service, connections: 1, in_flight_each: 64 };
    let foreign: Vec<KvOperation> =
        (0..KEYS).step_by(50).map(|index| KvOperation::put(key(index).to_vec(), "foreign")).collect();
    for then in foreign.chunks(100) {
        let writes = Transaction { then: then.to_vec(), ..Transaction::default() };
        client.kv().transaction(writes).await.expect("the write succeeds");
    }
    for api in [Api::StreamRead, Api::UnaryGet] {
        let load = Load { api, ..load.clone() };
        let span = Span::Timed { warm_up: Duration::ZERO, measured: TIMEOUT };
        let error = tokio::task::block_in_place(|| {
            generator::run(
                &load,
                span,
                &bench.values,
                Source::random(9, KEYS),
                &AtomicBool::new(false),
                &mut |_| Ok(()),
            )
        });
        let BenchError::Failed(why) = error.expect_err("some values are foreign") else { panic!("{api:?}") };
        assert_eq!(why, format!("{}: a read returned a value that the generator did not write", api.path()));
    }

    // Server errors are reported.
    let refused = |load: Load| {
        let error = tokio::task::block_in_place(|| {
            generator::run(
                &load,
                Span::All,
                &bench.values,
                Source::each(KEYS),
                &AtomicBool::new(false),
                &mut |_| Ok(()),
            )
        });
        let BenchError::Failed(why) = error.expect_err("the call fails") else { panic!("unexpected interrupt") };
        why
    };
    let why = refused(Load { api: Api::EtcdPut, ..load.clone() });
    assert_eq!(why, "/etcdserverpb.KV/Put: a call failed; see the server's log");
    let why = refused(Load { service: ServiceId::from_bytes([8; 16]), api: Api::StreamPut, ..load.clone() });
    assert!(
        why.starts_with("/lockstep.v1.Client/Exchange: unexpected response to request 1: ") && why.contains("Refusal"),
        "{why}"
    );

    kill_process(getpid(), Signal::TERM).expect("the process can signal itself");
    let ended = tokio::time::timeout(TIMEOUT, process).await.expect("the replica stops in time");
    ended.expect("the replica does not panic").expect("the replica shuts down cleanly");
}

#[test]
fn interrupt_stops_the_generator() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    let service = ServiceId::from_bytes([0; 16]);
    let load = Load { api: Api::StreamPut, address, service, connections: 2, in_flight_each: 64 };
    let values = Values::new();
    let error = generator::run(&load, Span::All, &values, Source::each(KEYS), &AtomicBool::new(true), &mut |_| Ok(()));
    assert_eq!(error.expect_err("the run is interrupted"), BenchError::Interrupted);
}

#[test]
fn connection_error_names_the_address() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    drop(listener);
    let service = ServiceId::from_bytes([0; 16]);
    let load = Load { api: Api::EtcdPut, address, service, connections: 1, in_flight_each: 1 };
    let values = Values::new();
    let error = generator::run(&load, Span::All, &values, Source::each(KEYS), &AtomicBool::new(false), &mut |_| Ok(()));
    let BenchError::Failed(why) = error.expect_err("the port is closed") else { panic!("unexpected interrupt") };
    assert!(why.starts_with(&format!("failed to connect to {address}: ")), "{why}");
}
