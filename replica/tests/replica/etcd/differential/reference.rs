//! Runs real etcd as a cluster of one member.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::etcd::bytes;
use crate::service::{address, channel, eventually};

pub struct Etcd {
    child: Child,
    client_address: String,
    dir: TempDir,
}

impl Etcd {
    /// Starts etcd with an empty store, and waits until it serves reads.
    pub async fn start() -> Self {
        let program = std::env::var_os("LOCKSTEP_ETCD")
            .expect("LOCKSTEP_ETCD must name the program of etcd 3.7; `tests/run etcd` builds it and runs this test");
        let (dir, ip) = (TempDir::new().expect("a temporary directory"), address());
        let (client_address, peer_url) = (format!("{ip}:2379"), format!("http://{ip}:2380"));
        let child = Command::new(program)
            .env_clear()
            .arg(format!("--data-dir={}", dir.path().join("data").display()))
            .arg(format!("--listen-client-urls=http://{client_address}"))
            .arg(format!("--advertise-client-urls=http://{client_address}"))
            .arg(format!("--listen-peer-urls={peer_url}"))
            .arg(format!("--initial-advertise-peer-urls={peer_url}"))
            .arg(format!("--initial-cluster=reference={peer_url}"))
            .args(["--name=reference", "--unsafe-no-fsync", "--enable-grpc-gateway=false", "--log-level=error"])
            // The first election would otherwise take up to a second.
            .args(["--heartbeat-interval=10", "--election-timeout=100"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(dir.path().join("log")).expect("create the file"))
            .spawn()
            .expect("start the program that LOCKSTEP_ETCD names");
        let etcd = Etcd { child, client_address, dir };
        let read = pb::RangeRequest { key: bytes("a"), ..Default::default() };
        eventually("etcd answers", || async { KvClient::new(etcd.channel()).range(read.clone()).await.ok() }).await;
        etcd
    }

    pub fn channel(&self) -> Channel {
        channel(self.client_address.clone(), None)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- log of etcd\n{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}
