//! `kubectl lockstep credentials`: makes the operator issue a client certificate.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, Resource, ResourceExt};
use lockstep_api::resource::{ClientCertificate, ReplicatedService};
use lockstep_client::tls::{Grant, Identity, IdentityError, Material, Pem, Role, ServiceName};
use serde_json::json;

use crate::commands::certificate::timestamp;
use crate::files::certificates::{check_replaceable, write_certificate};
use crate::kubectl::k8s::access::{Access, ClusterOptions, refused};
use crate::kubectl::k8s::tls::{is_forbidden, pem, secrets};
use crate::output::progress::spinner;
use crate::values::duration;
use crate::{CliError, OutputOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `credentials`.
#[derive(Debug, Args)]
pub struct CredentialsArgs {
    /// The name of the Secret to create.
    #[arg(value_name = "SECRET", value_parser = secret_name)]
    secret: String,
    /// What the holder may do: read, write or admin.
    #[arg(long, value_name = "ROLE")]
    role: Role,
    /// Limit the role read or write to the keys with this prefix. May be repeated.
    #[arg(long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<String>,
    /// Also write tls.crt, tls.key and ca.crt to this directory. Nothing renews that copy.
    #[arg(long, value_name = "DIR")]
    output_dir: Option<PathBuf>,
    /// How long to wait for the operator.
    #[arg(long, default_value = "1m", value_parser = duration, value_name = "DURATION")]
    timeout: Duration,
    #[command(flatten)]
    output: OutputOptions,
}

/// Adds the entry to the resource unless it is there, waits for its Secret, and prints how to use that.
///
/// # Errors
/// Fails if the operator cannot issue the certificate, the name is taken, or the Secret does not appear in time.
pub async fn run(cluster: &ClusterOptions, args: &CredentialsArgs) -> Result<(), CliError> {
    let invalid = |error: IdentityError| CliError::Usage(error.to_string());
    let grant = Grant::new(args.role, args.prefixes.clone()).map_err(invalid)?;
    let access = cluster.access().await?;
    let service = access.service(cluster.service.as_deref()).await?;
    check_issuer(&service)?;
    let is_listed = is_listed(&service, &args.secret, &grant)?;
    let service_name = ServiceName::new(&access.namespace, &service.name_any()).map_err(invalid)?;
    let identity = Identity::client(service_name, grant);
    if let Some(directory) = &args.output_dir {
        check_replaceable(directory, Some(&identity))?;
    }

    // This read also fails for a user who could not wait for the Secret, before anything has changed.
    let existing = read(&access, &args.secret).await?;
    if !is_listed {
        if existing.is_some_and(|secret| issued(&secret, &identity).is_none()) {
            let name = &args.secret;
            return Err(CliError::Usage(format!("Secret {name} already exists; choose another name, or delete it")));
        }
        add_entry(&access, &service, args).await?;
    }

    let (pem, material) = wait(&access, &service, args, &identity).await?;
    if let Some(directory) = &args.output_dir {
        write_certificate(directory, &pem)?;
    }
    print(&access, args, &material)
}

/// Checks that the operator has a CA for the service. A new `spec.tls` would otherwise restart every pod.
fn check_issuer(service: &ReplicatedService) -> Result<(), CliError> {
    let name = service.name_any();
    let status = service.status.as_ref().and_then(|status| status.tls.as_ref());
    let has_certificates = status.is_some_and(|status| status.admin_secret.is_some());
    match &service.spec.tls {
        Some(settings) if settings.secrets.is_some() => Err(CliError::Usage(format!(
            "service {name} uses your own certificates (spec.tls.secrets), so the operator has no CA for it; get the \
             certificate from your issuer"
        ))),
        None if !has_certificates => Err(CliError::Usage(format!(
            "service {name} has no certificates yet; if it is new, wait until it is ready; otherwise set spec.tls \
             first, which restarts its pods one at a time"
        ))),
        _ => Ok(()),
    }
}

/// Returns true if the resource already has the entry.
fn is_listed(service: &ReplicatedService, secret: &str, grant: &Grant) -> Result<bool, CliError> {
    let mut entries = service.spec.tls.iter().flat_map(|settings| &settings.client_certificates);
    let Some(entry) = entries.find(|entry| entry.secret_name == secret) else { return Ok(false) };
    let listed_grant = entry.role.parse().and_then(|role| Grant::new(role, entry.prefixes.clone()));
    if listed_grant.as_ref() == Ok(grant) {
        return Ok(true);
    }
    Err(CliError::Usage(format!(
        "spec.tls.clientCertificates already has {secret}, with the role {} and the prefixes {:?}; choose another \
         name, or edit the resource",
        entry.role, entry.prefixes
    )))
}

/// Adds the entry with a server-side apply, which leaves all other fields and their managers alone.
async fn add_entry(access: &Access, service: &ReplicatedService, args: &CredentialsArgs) -> Result<(), CliError> {
    // An apply removes what its manager applied before, so each entry has its own. Its name has at most 128 bytes.
    let manager = format!("kubectl-lockstep-{:.80}-{}", args.secret, service.metadata.generation.unwrap_or_default());
    let entry = ClientCertificate::new(&args.secret, args.role.to_string(), args.prefixes.clone());
    let patch = json!({
        "apiVersion": ReplicatedService::api_version(&()),
        "kind": ReplicatedService::kind(&()),
        // The UID keeps the apply from creating a service in the place of a deleted one.
        "metadata": {"name": service.name_any(), "uid": service.uid()},
        "spec": {"tls": {"clientCertificates": [entry]}},
    });
    let api: Api<ReplicatedService> = Api::namespaced(access.client.clone(), &access.namespace);
    let applied = api.patch(&service.name_any(), &PatchParams::apply(&manager), &Patch::Apply(patch)).await;
    applied.map(drop).map_err(|error| refused("patch replicatedservices", &access.namespace, &error))
}

async fn read(access: &Access, name: &str) -> Result<Option<Secret>, CliError> {
    secrets(access).get_opt(name).await.map_err(|error| {
        let remedy =
            if is_forbidden(&error) { "; or add the entry to spec.tls.clientCertificates yourself" } else { "" };
        CliError::failed(format!("{}{remedy}", refused(&format!("get secrets/{name}"), &access.namespace, &error)))
    })
}

/// Returns the contents of a Secret if it holds a certificate for `identity`.
fn issued(secret: &Secret, identity: &Identity) -> Option<(Pem, Material)> {
    let pem = pem(secret).ok()?;
    let material = Material::new(&pem).ok().filter(|material| material.identity() == identity)?;
    Some((pem, material))
}

/// Polls the Secret until it holds a certificate for `identity`, or the timeout has passed.
async fn wait(
    access: &Access,
    service: &ReplicatedService,
    args: &CredentialsArgs,
    identity: &Identity,
) -> Result<(Pem, Material), CliError> {
    let started = Instant::now();
    let _spinner = spinner("waiting for the operator");
    loop {
        if let Some(found) = read(access, &args.secret).await?.and_then(|secret| issued(&secret, identity)) {
            return Ok(found);
        }
        if started.elapsed() >= args.timeout {
            let why = format!("{} why -n {} -s {}", access.tools.lockstep, access.namespace, service.name_any());
            return Err(CliError::failed(format!(
                "the resource lists {}, but the operator has not issued it within {:?}; run `{why}` to find out why",
                args.secret, args.timeout
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print(access: &Access, args: &CredentialsArgs, material: &Material) -> Result<(), CliError> {
    let secret = &args.secret;
    let namespace = &access.namespace;
    let identity = material.identity().to_string();
    let not_after = timestamp(material.certificate().not_after);
    let directory = args.output_dir.as_ref().map(|directory| directory.display().to_string());
    let mut text = format!(
        "Secret {secret} in namespace {namespace} holds a certificate for {identity}.
The operator renews it. Mount the whole Secret, because a subPath mount gets no updates:

  volumes:
    - {{name: lockstep-tls, secret: {{secretName: {secret:?}}}}}
  containers:
    - volumeMounts: [{{name: lockstep-tls, mountPath: /etc/lockstep/tls, readOnly: true}}]
      env: [{{name: LOCKSTEP_TLS, value: /etc/lockstep/tls}}]"
    );
    if let Some(directory) = &directory {
        text += &format!("\n\n{directory} holds a copy, which expires at {not_after}.");
    }
    let value = json!({
        "secret": secret, "namespace": namespace, "identity": identity, "notAfter": not_after, "directory": directory,
    });
    args.output.output.print(text.as_bytes(), &value)
}

/// Checks a name before it becomes part of a URL.
fn secret_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_label = |label: &str| !label.is_empty() && label.trim_matches('-') == label && label.bytes().all(is_allowed);
    let is_valid = text.len() <= 253 && text.split('.').all(is_label);
    if is_valid { Ok(text.to_owned()) } else { Err("expected up to 253 lower-case letters, digits, hyphens and dots") }
}
