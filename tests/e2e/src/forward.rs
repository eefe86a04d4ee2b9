//! Runs `kubectl port-forward` in the background.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::{Result, fail};

const LIMIT: Duration = Duration::from_secs(10);

/// A local port that is forwarded to a pod until this value is dropped.
#[derive(Debug)]
pub struct Forward {
    /// The local `host:port`.
    pub address: String,
    // The process is killed on drop.
    _child: Child,
}

impl Forward {
    /// Forwards a free local port to `target`, such as `pod/kv-0` or `service/kv`.
    pub async fn open(cluster: &Cluster, namespace: &str, target: &str, port: u16) -> Result<Self> {
        let mut child = Command::new(cluster.kubectl_path())
            .args(["port-forward", "--namespace", namespace, "--address", "127.0.0.1", target, &format!(":{port}")])
            .kill_on_drop(true)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut lines = BufReader::new(child.stdout.take().expect("piped above")).lines();
        let first = match timeout(LIMIT, lines.next_line()).await {
            Ok(line) => line?,
            Err(_) => fail!("port-forward to {target} printed nothing within {LIMIT:?}"),
        };
        let address = first.as_deref().and_then(|line| Some(line.strip_prefix("Forwarding from ")?.split_once(' ')?.0));
        let Some(address) = address else {
            let mut error = String::new();
            let reading = child.stderr.take().expect("piped above");
            let _ = timeout(LIMIT, reading.take(1 << 16).read_to_string(&mut error)).await;
            fail!("port-forward to {target} failed to start: {} {}", first.unwrap_or_default(), error.trim())
        };
        let address = address.to_owned();
        // kubectl prints a line for each connection and would block on a full pipe.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        Ok(Forward { address, _child: child })
    }
}
