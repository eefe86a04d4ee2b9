//! Runs `kubectl lockstep console` in the background, and makes the calls of its page.

use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::service::Service;
use crate::{Result, fail, process};

const LIMIT: Duration = Duration::from_secs(30);

/// A console that runs until this value is dropped.
#[derive(Debug)]
pub struct Console {
    url: String,
    // kubectl replaces itself with the plugin, so this is the process that is killed on drop.
    _child: Child,
}

impl Console {
    /// Starts the console of a service on a free port.
    pub async fn open(service: &Service) -> Result<Self> {
        let mut child = Command::new(service.scope.cluster.kubectl_path())
            .args(["lockstep", "console", "-s", &service.name, "-n", &service.scope.namespace])
            .kill_on_drop(true)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut lines = BufReader::new(child.stdout.take().expect("piped above")).lines();
        match timeout(LIMIT, lines.next_line()).await {
            Ok(Ok(Some(url))) => Ok(Console { url, _child: child }),
            other => fail!("the console has printed no address: {other:?}"),
        }
    }

    /// Makes a call that must succeed.
    pub async fn call(&self, name: &str, fields: Value) -> Result<Value> {
        let (url, data) = (format!("{}api/{name}", self.url), fields.to_string());
        let arguments = ["--silent", "--show-error", "--max-time", "30", "--noproxy", "*", "--data", &data, &url];
        let reply: Value = serde_json::from_str(&process::succeed("curl", &arguments, None).await?)?;
        match reply.get("error") {
            Some(error) => fail!("the console's call {name} failed: {error}"),
            None => Ok(reply),
        }
    }
}
