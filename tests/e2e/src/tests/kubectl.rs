//! The `kubectl lockstep` plugin works from outside the cluster with only a kubeconfig.

use std::time::Duration;

use serde_json::Value;

use crate::process;
use crate::scope::Scope;
use crate::service::{READY_WITHIN, Service};
use crate::{Result, ensure, fail, wait};

const BAD: &str = "  image: localhost/lockstep:absent\n  imagePullPolicy: Never\n";
const WITHIN: Duration = Duration::from_secs(40);

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let plugin = Plugin { scope };

    let list = plugin.succeed(&["list"]).await?;
    let line = list.lines().find(|line| line.split_whitespace().nth(1) == Some("kv")).unwrap_or_default();
    ensure!(line.contains("3/3") && line.ends_with("yes"), "list prints {list}");
    let rows: Value = serde_json::from_str(&plugin.succeed(&["status", "-s", "kv", "-o", "json"]).await?)?;
    let rows = rows.as_array().map_or(&[][..], Vec::as_slice);
    ensure!(rows.len() == 3 && rows.iter().all(|row| row["ready"] == true), "status shows {rows:?}");
    let own = format!(".kv-peers.{}.svc:7400", scope.namespace);
    let addresses = rows.iter().filter_map(|row| row["address"].as_str());
    ensure!(addresses.filter(|address| address.ends_with(&own)).count() == 3, "status shows {rows:?}");

    // The service name is optional if the namespace has only one service.
    let version = plugin.succeed(&["kv", "put", "colour", "blue"]).await?;
    ensure!(version.trim() == "1", "the first put of a key gives version {version:?}");
    let value = plugin.succeed(&["kv", "get", "colour"]).await?;
    ensure!(value.trim() == "blue", "get after put gives {value:?}");
    let taken = plugin.succeed(&["snapshot"]).await?;
    ensure!(taken.contains("a quorum has it"), "snapshot, which needs the token, prints {taken:?}");
    let wrong = plugin.run(&["status", "-s", "absent"]).await?;
    ensure!(!wrong.ok && wrong.err.contains("available: kv"), "another name is answered with {}", wrong.err);

    plugin.until_fine().await?;
    service.change(BAD).await?;
    wait::until("why names the bad image", WITHIN, async || {
        let output = plugin.run(&["why"]).await?;
        let named = output.out.contains("image localhost/lockstep:absent cannot be pulled");
        ensure!(!output.ok && named, "why says {} {}", output.out, output.err);
        ensure!(output.out.starts_with("kv is available, but has 1 problem"), "why says {}", output.out);
        Ok(())
    })
    .await?;
    bundle(scope, &plugin).await?;
    service.change("").await?;
    service.until_ready(READY_WITHIN).await?;
    plugin.until_fine().await
}

/// Checks that a support bundle is complete and omits the admin token, even where a user copied it into an annotation.
async fn bundle(scope: &Scope, plugin: &Plugin<'_>) -> Result {
    let template = "--output=go-template={{.data.token | base64decode}}";
    let token = scope.kubectl(&["get", "secret", "kv-admin", template]).await?;
    let token = token.trim();
    ensure!(token.len() >= 16, "the admin token has only {} bytes", token.len());
    scope.kubectl(&["annotate", "pods", "--all", &format!("note={token}")]).await?;

    let folder = std::env::temp_dir().join(format!("lockstep-{}-{}", scope.namespace, std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let file = folder.join("bundle.tar.gz").display().to_string();
    let outcome = async {
        let output = plugin.succeed(&["bundle", "--file", &file]).await?;
        let names = process::succeed("tar", &["-tzf", &file], None).await?;
        let text = process::succeed("tar", &["-xzOf", &file], None).await?;
        for wanted in [
            "resource.yaml",
            "events.txt",
            "pods.yaml",
            "statefulsets.yaml",
            "persistentvolumeclaims.yaml",
            "why.txt",
            "replicas/kv-0.log",
            "replicas/kv-0.status.json",
            "replicas/kv-0.metrics.txt",
            "operator/deployments.yaml",
        ] {
            ensure!(names.lines().any(|name| name.ends_with(wanted)), "{wanted} is not in the bundle: {output}");
        }
        let noted = text.lines().any(|line| line.contains("note: ") && line.contains("[redacted]"));
        ensure!(noted, "the annotation is not there");
        ensure!(!text.contains(token) && !output.contains(token), "the bundle holds the admin token");
        Ok(())
    };
    let outcome = outcome.await;
    std::fs::remove_dir_all(&folder)?;
    outcome
}

/// `kubectl lockstep` in the namespace of a test.
pub struct Plugin<'a> {
    pub scope: &'a Scope,
}

impl Plugin<'_> {
    pub async fn run(&self, arguments: &[&str]) -> Result<process::Output> {
        let arguments = [&["lockstep", "--namespace", &self.scope.namespace], arguments].concat();
        self.scope.cluster.try_kubectl(&arguments, None).await
    }

    pub async fn succeed(&self, arguments: &[&str]) -> Result<String> {
        let output = self.run(arguments).await?;
        if !output.ok {
            fail!("kubectl lockstep {} fails: {} {}", arguments.join(" "), output.out, output.err.trim());
        }
        Ok(output.out)
    }

    /// Waits until `why` reports no problem. The operator's status lags behind the replicas.
    async fn until_fine(&self) -> Result {
        wait::until("no problems with kv", WITHIN, async || {
            let output = self.run(&["why"]).await?;
            ensure!(
                output.ok && output.out.starts_with("kv has no known problems"),
                "why says {} {}",
                output.out,
                output.err
            );
            Ok(())
        })
        .await
    }
}
