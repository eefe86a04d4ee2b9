//! A converged service causes no API writes, according to the API server's audit log.

use std::time::Duration;

use crate::cluster::OPERATOR_NAMESPACE;
use crate::scope::{PREFIX, Scope};
use crate::service::{READY_WITHIN, Service};
use crate::{Result, audit, ensure, wait};

const MINUTE: Duration = Duration::from_secs(60);
/// The built-in controllers keep updating statuses for a while after the last pod becomes ready.
const SETTLED: Duration = Duration::from_secs(5);

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 3).await?;
    let log = &scope.cluster.audit_log;
    let mut mark = audit::mark(log).await?;
    let mut since = tokio::time::Instant::now();
    wait::until("no more changes after the start", READY_WITHIN, async || {
        let changes = changes(scope, mark).await?;
        if let Some(change) = changes.last() {
            (mark, since) = (audit::mark(log).await?, tokio::time::Instant::now());
            crate::fail!("{change}");
        }
        ensure!(since.elapsed() > SETTLED, "not long enough");
        Ok(())
    })
    .await?;

    let mark = audit::mark(log).await?;
    tokio::time::sleep(MINUTE).await;
    let changes = changes(scope, mark).await?;
    let output: Vec<_> = changes.iter().map(ToString::to_string).collect();
    ensure!(output.is_empty(), "{} changes in the quiet minute: {}", output.len(), output.join("; "));
    // Lease renewals show that the audit log works and that the operator was running.
    let all = audit::since(log, mark).await?;
    let renewals =
        all.iter().filter(|change| change.user.starts_with(&operator()) && change.resource == "leases").count();
    ensure!(renewals > 0, "no Lease renewal by the operator in the audit log: {} changes by others", all.len());
    service.is_ready().await
}

/// Returns all writes in this namespace, and the operator's writes elsewhere except to Leases and other test
/// namespaces.
async fn changes(scope: &Scope, mark: audit::Mark) -> Result<Vec<audit::Change>> {
    let all = audit::since(&scope.cluster.audit_log, mark).await?;
    let counts = |change: &audit::Change| {
        let by_operator = change.user.starts_with(&operator()) && change.resource != "leases";
        change.namespace == scope.namespace || (by_operator && !change.namespace.starts_with(PREFIX))
    };
    Ok(all.into_iter().filter(counts).collect())
}

fn operator() -> String {
    format!("system:serviceaccount:{OPERATOR_NAMESPACE}:")
}
