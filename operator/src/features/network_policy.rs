//! Keeps a service's NetworkPolicy equal to `spec.networkPolicy`.
//!
//! The policy is independent of the decision. A failure is reported and does not stop the reconcile, and a service
//! without the field needs no permission for policies.

use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{Api, DeleteParams, Patch, PatchParams, Preconditions};
use lockstep_api::reason::Reason;

use crate::build;
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::model::object::{HASH, Kind, MANAGER, Ownership, annotation};
use crate::model::problem::{Problem, quoted};
use crate::model::validate::Service;

/// What the operator remembers about the policy of one service.
#[derive(Debug, Default)]
pub struct Policy {
    /// True if the resource is known to own no policy, so that there is nothing to read or delete.
    is_absent: bool,
    /// The resource version after the last write. It shows that a difference is only a normalization by the server.
    applied: Option<String>,
}

/// The change that brings the policy in line with the spec.
#[derive(Debug, PartialEq)]
enum Plan {
    Keep,
    Write(Box<NetworkPolicy>),
    Delete {
        uid: Option<String>,
    },
    /// Someone else's policy has the name.
    NameTaken,
    /// A policy that is about to be deleted has the name.
    Wait,
}

impl Policy {
    /// Creates, updates or deletes the policy. Returns the problem if that fails.
    pub async fn step(&mut self, context: &Context, service: &Service) -> Option<Problem> {
        self.try_step(context, service).await.unwrap_or_else(|error| {
            let error = Error::kube(&format!("failed to update NetworkPolicy {}", service.name))(error);
            let reason = if error.is_conflict() { Reason::Building } else { Reason::ActionFailed };
            Some(Problem { reason, message: quoted(&error.to_string()) })
        })
    }

    async fn try_step(&mut self, context: &Context, service: &Service) -> kube::Result<Option<Problem>> {
        let wanted = build::network_policy(service, context.client.default_namespace());
        let is_unwanted = wanted.is_none();
        if is_unwanted && self.is_absent {
            return Ok(None);
        }
        self.is_absent = false;

        let api = Api::namespaced(context.client.clone(), &service.namespace);
        let name = &service.name;
        let found = match api.get_opt(name).await {
            // A role from release 0.1.0 does not allow creating a policy either.
            Err(kube::Error::Api(status)) if status.code == 403 && is_unwanted => None,
            result => result?,
        };
        match self.plan(service, wanted, found) {
            Plan::Keep => {}
            Plan::Write(policy) => {
                context.metrics.count_write(Kind::NetworkPolicy);
                let applied = api.patch(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(policy)).await?;
                self.applied = applied.metadata.resource_version;
            }
            Plan::Delete { uid } => {
                let preconditions = Some(Preconditions { uid, resource_version: None });
                context.metrics.count_write(Kind::NetworkPolicy);
                api.delete(name, &DeleteParams { preconditions, ..Default::default() }).await?;
            }
            Plan::NameTaken => {
                let message = format!(
                    "NetworkPolicy {name} exists and does not belong to this resource; rename it, or remove \
                     spec.networkPolicy"
                );
                return Ok(Some(Problem { reason: Reason::NameTaken, message }));
            }
            Plan::Wait => {
                let message = format!("waiting until the former NetworkPolicy {name} is gone");
                return Ok(Some(Problem { reason: Reason::WaitingForDeletion, message }));
            }
        }
        self.is_absent = is_unwanted;
        Ok(None)
    }

    fn plan(&self, service: &Service, wanted: Option<NetworkPolicy>, found: Option<NetworkPolicy>) -> Plan {
        let Some(found) = found else { return wanted.map_or(Plan::Keep, |wanted| Plan::Write(Box::new(wanted))) };
        let is_current = |wanted: &NetworkPolicy| {
            let is_unchanged = self.applied.is_some() && self.applied == found.metadata.resource_version;
            annotation(&found.metadata, HASH) == annotation(&wanted.metadata, HASH)
                && (is_unchanged || found.spec == wanted.spec)
        };
        match (Ownership::of(service, &found.metadata), wanted) {
            (Ownership::Former | Ownership::Foreign, None) => Plan::Keep,
            (Ownership::Former, Some(_)) => Plan::Wait,
            (Ownership::Foreign, Some(_)) => Plan::NameTaken,
            (Ownership::Ours | Ownership::Orphan, None) => Plan::Delete { uid: found.metadata.uid },
            (Ownership::Ours, Some(wanted)) if is_current(&wanted) => Plan::Keep,
            (Ownership::Ours | Ownership::Orphan, Some(mut wanted)) => {
                // The version makes the write fail if someone has replaced the policy since the read.
                wanted.metadata.resource_version = found.metadata.resource_version;
                Plan::Write(Box::new(wanted))
            }
        }
    }
}
