//! Keeps a service's NetworkPolicy equal to `spec.networkPolicy`.
//!
//! The policy is independent of the decision. A failure is reported and does not stop the reconcile, and a service
//! without the field needs no permission for policies.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{Api, DeleteParams, Patch, PatchParams, Preconditions};

use crate::build;
use crate::conditions::tls::NAME_TAKEN;
use crate::conditions::{FAILED, Problem};
use crate::context::Context;
use crate::error::Error;
use crate::object::{HASH, Kind, MANAGER, Ownership, annotation};
use crate::obstacles::quoted;
use crate::validate::Service;

/// What the operator remembers about the policy of one service.
#[derive(Debug, Default)]
pub struct Policy {
    /// True if the resource is known to own no policy, so that there is nothing to read or delete.
    is_absent: bool,
    /// The resource version after the last write. It shows that a difference is only a normalization by the server.
    applied: Option<String>,
}

impl Policy {
    /// Creates, updates or deletes the policy. Returns the problem if that fails.
    pub async fn apply(&mut self, context: &Context, service: &Service) -> Option<Problem> {
        let api = Api::namespaced(context.client.clone(), &service.namespace);
        let result = match build::network_policy(service, context.client.default_namespace()) {
            Some(wanted) => self.write(context, &api, service, &wanted).await,
            None if self.is_absent => return None,
            None => self.remove(context, &api, service).await.map(|()| None),
        };
        result.unwrap_or_else(|error| {
            let error = Error::kube(&format!("failed to update NetworkPolicy {}", service.name))(error);
            (!error.is_conflict()).then(|| Problem { reason: FAILED, message: quoted(&error.to_string()) })
        })
    }

    async fn write(
        &mut self,
        context: &Context,
        api: &Api<NetworkPolicy>,
        service: &Service,
        wanted: &NetworkPolicy,
    ) -> Result<Option<Problem>, kube::Error> {
        self.is_absent = false;
        let (name, mut wanted) = (&service.name, wanted.clone());
        if let Some(found) = api.get_opt(name).await? {
            let is_unchanged = self.applied.is_some() && self.applied == found.metadata.resource_version;
            let is_current = annotation(&found.metadata, HASH) == annotation(&wanted.metadata, HASH)
                && (is_unchanged || found.spec == wanted.spec);
            match Ownership::of(service, &found.metadata) {
                Ownership::Foreign => {
                    let message = format!(
                        "NetworkPolicy {name} exists and does not belong to this resource; rename it, or remove \
                         spec.networkPolicy"
                    );
                    return Ok(Some(Problem { reason: NAME_TAKEN, message }));
                }
                Ownership::Former => return Ok(None),
                Ownership::Ours if is_current => return Ok(None),
                Ownership::Ours | Ownership::Orphan => {
                    wanted.metadata.resource_version = found.metadata.resource_version
                }
            }
        }
        context.metrics.count_write(Kind::NetworkPolicy);
        let applied = api.patch(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(wanted)).await?;
        self.applied = applied.metadata.resource_version;
        Ok(None)
    }

    async fn remove(&mut self, context: &Context, api: &Api<NetworkPolicy>, service: &Service) -> kube::Result<()> {
        let found = match api.get_opt(&service.name).await {
            // A role from release 0.1.0 does not allow creating a policy either.
            Err(kube::Error::Api(status)) if status.code == 403 => None,
            result => result?,
        };
        let is_ours =
            |it: &NetworkPolicy| matches!(Ownership::of(service, &it.metadata), Ownership::Ours | Ownership::Orphan);
        if let Some(found) = found.filter(is_ours) {
            let preconditions = Some(Preconditions { uid: found.metadata.uid, resource_version: None });
            context.metrics.count_write(Kind::NetworkPolicy);
            api.delete(&service.name, &DeleteParams { preconditions, ..Default::default() }).await?;
        }
        self.is_absent = true;
        Ok(())
    }
}
