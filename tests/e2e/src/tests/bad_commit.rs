//! One commit has a missing image, missing code and a renamed destination. The worker keeps its image and the old
//! destination, and the revert heals the service.

use std::time::Duration;

use lockstep_guests::probe;

use super::backup::until_reason;
use super::kubectl::Plugin;
use super::sources::{config_map, create_config_map};
use crate::cluster::{number, text};
use crate::scope::Scope;
use crate::service::Service;
use crate::wasm::Code;
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(120);

pub async fn run(scope: &Scope) -> Result {
    let (code, sending) =
        (Code(probe(1)), |name: &str| format!("destinations: [{{name: {name}, url: 'http://127.0.0.1:9'}}]"));
    let good = format!("{}, {}", config_map("code"), sending("payments"));
    create_config_map(scope, "code", &code.0).await?;
    let service = Service::apply_wasm(scope, "kv", 3, &code, &good).await?;
    service.until_ready(WITHIN).await?;
    delivers(&service, &["payments"]).await?;

    let wasm =
        format!("wasm: {{sha256: '{}', {}, {}}}", Code(probe(2)).sha256(), config_map("absent"), sending("billing"));
    let bad = service.manifest("  image: localhost/lockstep:absent\n  imagePullPolicy: Never\n");
    scope.apply(&bad.replace("builtin: KeyValue", &wasm)).await?;
    until_reason(&service, "Degraded", "PodsStuck", "cannot pull image").await?;
    until_reason(&service, "CodeActive", "ConfigMapMissing", "absent").await?;
    delivers(&service, &["billing", "payments"]).await?;

    service.ask_for(&code, &good).await?;
    service.until_ready(WITHIN).await?;
    delivers(&service, &["payments"]).await
}

/// Waits until a worker with the good image runs, and it and the service have exactly these destinations.
async fn delivers(service: &Service, names: &[&str]) -> Result {
    let scope = &service.scope;
    wait::until(&format!("the delivery to {names:?}"), WITHIN, async || {
        let (status, _, message) = service.condition("Delivering").await?;
        let worker = scope.get(&["deployment", "kv-delivery"]).await?;
        ensure!(status == "True" && number(&worker, "/status/availableReplicas") == 1, "{message}");
        ensure!(text(&worker, "/spec/template/spec/containers/0/image") == scope.cluster.image, "{}", worker["spec"]);
        let declared = Plugin { scope }.succeed(&["outbox", "status", "-s", "kv"]).await?;
        let settings = worker["spec"]["template"]["metadata"].to_string();
        for name in ["billing", "payments"] {
            let found = [declared.contains(name), settings.contains(name)];
            ensure!(found == [names.contains(&name); 2], "the service has {declared}, and the worker {settings}");
        }
        Ok(())
    })
    .await
}
