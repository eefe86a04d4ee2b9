//! Code arrives from a ConfigMap and from a registry. Each bad input gets a condition that names the cause, while the
//! active code keeps serving.

use lockstep_guests::{core_module, failing_migration, forbidden_import, probe, wrong_world_version};

use crate::scope::Scope;
use crate::service::{READY_WITHIN, Service};
use crate::wasm::{Code, temporary};
use crate::{Result, ensure, registry};

pub async fn run(scope: &Scope) -> Result {
    // The resource exists before its source, as it may in a GitOps sync.
    let first = Code(probe(1));
    let service = Service::apply_wasm(scope, "probe", 3, &first, &config_map("first")).await?;
    service.until_code_reason("ConfigMapMissing").await?;
    create_config_map(scope, "first", &first.gzip()?).await?;
    service.until_active(&first, 1).await?;
    service.until_ready(READY_WITHIN).await?;
    let pods = service.pods().await?;

    bad_config_maps(&service).await?;
    let second = Code(probe(2));
    from_registry(&service, &second).await?;

    // The service stores the previous code, so its source is not needed.
    service.ask_for(&first, &config_map("absent")).await?;
    service.until_active(&first, 3).await?;
    service.ask_for(&first, "limits: {steps: 5000}").await?;
    service.until_active(&first, 4).await?;
    serves(&service, "1").await?;

    service.until_ready(READY_WITHIN).await?;
    for (before, after) in pods.iter().zip(service.pods().await?) {
        ensure!(!after.restarted_since(before), "{} was restarted", after.name);
    }
    Ok(())
}

async fn bad_config_maps(service: &Service) -> Result {
    let (first, other) = (Code(probe(1)), Code(probe(9)));
    refused(service, &other, "configMap: {name: first, key: typo}", "ConfigMapKeyMissing", "[code]").await?;
    refused(service, &other, &config_map("first"), "HashMismatch", &first.sha256()).await?;

    create_config_map(&service.scope, "bomb", &Code(vec![0; 1 << 20]).gzip()?.repeat(500)).await?;
    refused(service, &other, &config_map("bomb"), "CodeTooLarge", "64 MiB").await?;

    for (name, file, reason, text) in [
        ("text", b"not WebAssembly\n".to_vec(), "CodeInvalid", "WebAssembly"),
        ("module", core_module(), "CodeInvalid", "component"),
        ("import", forbidden_import(), "CodeInvalid", "wasi:random"),
        ("world", wrong_world_version(), "CodeInvalid", "9.0.0"),
        ("migration", failing_migration(9), "MigrationFailed", "migration refused"),
    ] {
        create_config_map(&service.scope, name, &file).await?;
        refused(service, &Code(file), &config_map(name), reason, text).await?;
    }
    Ok(())
}

async fn from_registry(service: &Service, code: &Code) -> Result {
    let scope = &service.scope;
    let oci = |tag: &str, more: &str| format!("oci: {{reference: '{}', {more}}}", registry::reference(scope, tag));
    let plain = |tag: &str| oci(tag, "plainHttp: true");
    refused(service, code, &plain("v2"), "RegistryUnreachable", "cannot pull").await?;

    registry::start(scope).await?;
    registry::push(scope, "v2", code).await?;
    refused(service, code, &plain("absent"), "ArtifactMissing", "does not have").await?;
    refused(service, code, &oci("v2", ""), "RegistryUnreachable", "plainHttp").await?;
    refused(service, &Code(probe(9)), &plain("v2"), "HashMismatch", &code.sha256()).await?;
    refused(service, code, &oci("v2", "plainHttp: true, pullSecret: pull"), "PullSecretInvalid", "is missing").await?;

    let reference = registry::reference(scope, "v2");
    let server = format!("--docker-server={}", reference.split('/').next().unwrap_or_default());
    let create = ["create", "secret", "docker-registry", "pull", &server, "--docker-username=a", "--docker-password=b"];
    scope.kubectl(&create).await?;
    scope.allow("secret/pull", &service.name).await?;
    service.until_active(code, 2).await?;
    serves(service, "2").await
}

/// Asks for `code`, and checks the conditions and that the first code still serves.
async fn refused(service: &Service, code: &Code, source: &str, reason: &str, text: &str) -> Result {
    service.ask_for(code, source).await?;
    let message = service.until_code_reason(reason).await?;
    println!("        {reason}: {message}");
    ensure!(message.contains(text), "{reason} does not say {text:?}");
    let (degraded, available) = (service.condition("Degraded").await?, service.condition("Available").await?);
    ensure!(degraded.1 == reason && available.0 == "True", "Degraded is {degraded:?}, and Available {available:?}");
    service.runs(&Code(probe(1)), 1).await?;
    serves(service, "1").await
}

pub async fn serves(service: &Service, variant: &str) -> Result {
    let arguments = ["lockstep", "query", "variant", "-s", &service.name, "-n", &service.scope.namespace];
    let reply = service.scope.cluster.kubectl(&arguments).await?;
    ensure!(reply.trim() == variant, "variant {} replies in place of {variant}", reply.trim());
    Ok(())
}

pub fn config_map(name: &str) -> String {
    format!("configMap: {{name: {name}, key: code}}")
}

pub async fn create_config_map(scope: &Scope, name: &str, content: &[u8]) -> Result {
    let file = temporary(content)?;
    scope
        .kubectl(&["create", "configmap", name, &format!("--from-file=code={}", file.path().display())])
        .await
        .map(drop)
}
