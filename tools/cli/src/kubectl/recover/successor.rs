//! Derives the resource of the recovered service from that of the old one.

use kube::ResourceExt;
use lockstep_api::resource::{self, ETCD, FaultModel, ReplicatedService, Restore, WASM};
use lockstep_api::rules::NAME_MAX;
use lockstep_backup::recover::VolumeReport;
use serde_json::json;

use super::{RecoverArgs, fault_model, voters};
use crate::CliError;

const SUFFIX: &str = "-recovered";

/// The new resource, without its source.
#[derive(Debug)]
pub struct Successor {
    resource: ReplicatedService,
    raise_versions: Option<u64>,
    /// One sentence for each difference from the old service that the user must act on.
    pub notes: Vec<String>,
}

impl Successor {
    /// Copies the spec of `old`, apart from what two services cannot share. Labels and annotations are not copied,
    /// because a GitOps tool would take the resource for its own and prune it.
    ///
    /// # Errors
    /// Fails if the options make the resource invalid.
    pub fn of(old: &ReplicatedService, args: &RecoverArgs) -> Result<Self, CliError> {
        let default_name = || format!("{:.*}{SUFFIX}", NAME_MAX - SUFFIX.len(), old.name_any());
        let name = args.name.clone().unwrap_or_else(default_name);
        let mut spec = old.spec.clone();
        let mut notes = Vec::new();
        spec.replicas = args.replicas.map_or_else(|| default_replicas(old), i32::from);
        spec.service_id = None;
        spec.restore = None;
        spec.image = args.image.clone().or(spec.image);
        if let Some(port) = spec.service.as_mut().and_then(|service| service.node_port.take()) {
            notes.push(format!("The old service keeps node port {port}; the new one gets another."));
        }
        if spec.site.take().is_some() {
            notes.push(
                "The new service runs only in this cluster, and this cluster's administrators control it.".into(),
            );
        }
        if let Some(tls) = &mut spec.tls {
            tls.service_name = None;
            tls.trust_bundle = None;
            if tls.secrets.take().is_some() {
                notes.push(
                    "The certificates in spec.tls.secrets name the old service, so the operator issues new ones."
                        .into(),
                );
            }
            for certificate in &mut tls.client_certificates {
                let renamed = format!("{name}-{}", certificate.secret_name);
                notes.push(format!("Clients that use Secret {} need Secret {renamed}.", certificate.secret_name));
                certificate.secret_name = renamed;
            }
        }
        if spec.fault_model == FaultModel::Byzantine {
            notes.push("The new service has a new admin key and genesis. Add the clients' keys again.".to_owned());
        }
        let oci = spec.state_machine.wasm.as_ref().and_then(|wasm| wasm.oci.as_ref());
        let has_secrets = spec.destinations().iter().any(|destination| destination.secrets().next().is_some());
        let has_pull_secret = oci.is_some_and(|oci| oci.pull_secret.is_some());
        if spec.backup.is_some() || has_secrets || has_pull_secret {
            let label = resource::consent_label(&name);
            notes.push(format!("Give the Secrets and the claim that the spec names the label {label}=true."));
        }

        let resource = ReplicatedService::new(&name, spec);
        let invalid =
            |why: &str| CliError::Usage(format!("the new service is invalid: {why}; see --name and --replicas"));
        resource::validate(&resource).map_err(|errors| invalid(&errors.join("; ")))?;
        if resource.spec.replicas == 0 {
            return Err(invalid("it has no replicas"));
        }
        let raise_versions = args.versions.raise_versions;
        if raise_versions.is_some() && [ETCD, WASM].contains(&&*resource.spec.state_machine.builtin) {
            return Err(CliError::Usage("--raise-versions applies only to a key-value service".to_owned()));
        }
        Ok(Successor { resource, raise_versions, notes })
    }

    /// Returns the name of the new service.
    pub fn name(&self) -> String {
        self.resource.name_any()
    }

    /// Returns the resource that restores `volume`, whose path is the name of its claim.
    ///
    /// # Errors
    /// Fails if the API's types have changed.
    pub fn restoring(mut self, volume: &VolumeReport) -> Result<ReplicatedService, CliError> {
        let volume = json!({"claimName": volume.path, "block": volume.block});
        let restore = json!({"volume": volume, "raiseVersions": self.raise_versions});
        self.resource.spec.restore = Some(serde_json::from_value::<Restore>(restore).map_err(CliError::failed)?);
        Ok(self.resource)
    }
}

/// Returns the number of replicas that the old service has, or should have.
fn default_replicas(old: &ReplicatedService) -> i32 {
    // The spec of a stopped service has no replicas, and that of a site has only its own.
    if old.spec.replicas > 0 && old.spec.site.is_none() {
        return old.spec.replicas;
    }
    // During a membership change, the number of voters is not a valid size.
    let sizes = fault_model(old).sizes();
    let size = sizes.iter().rfind(|size| **size <= voters(old)).unwrap_or(&sizes[0]);
    i32::try_from(*size).expect("a service has few voters")
}
