//! Reads a service's Kubernetes objects and its replicas' statuses, however broken it is, for `why`, `bundle` and
//! `console`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use lockstep_api::resource::ReplicatedService;
use lockstep_types::ReplicaId;

use crate::commands::why::{Context, Diagnosis, fetch_statuses};
use crate::kubectl::k8s::access::{Access, ClusterOptions};
use crate::kubectl::k8s::forward::Forwards;
use crate::kubectl::k8s::gather::{self, ClusterState};
use crate::kubectl::{k8s, why};
use crate::view::Row;
use crate::{CliError, ServiceOptions};

/// A service at one moment.
pub struct Inspection {
    pub access: Access,
    pub state: ClusterState,
    /// The replicas' statuses, or the reason why this user cannot query them.
    pub rows: Result<Vec<Row>, String>,
}

impl Inspection {
    pub async fn new(cluster: &ClusterOptions, mut options: ServiceOptions) -> Result<Self, CliError> {
        let access = cluster.access().await?;
        let service = access.service(cluster.service.as_deref()).await?;
        let state = gather::gather(&access, service).await?;
        let rows = Connection::open(&access, &state, &mut options).await?.rows(&options).await?;
        Ok(Inspection { access, state, rows })
    }

    pub fn diagnosis(&self) -> Diagnosis {
        diagnose(&self.access, &self.state, self.rows.as_deref().map_err(String::as_str))
    }
}

/// The way to a service's replicas.
pub enum Connection {
    Open(Forwards),
    NoPods,
    /// This user cannot reach them, for this reason.
    Closed(String),
}

impl Connection {
    /// Forwards a port to each pod, and routes `options` through them.
    pub async fn open(access: &Access, state: &ClusterState, options: &mut ServiceOptions) -> Result<Self, CliError> {
        // Without any route, the options would lead to whatever listens at the default endpoint.
        options.routes = options.routes.clone().exclusive();
        let service = &state.resource;
        let pods = known_pods(state);
        if pods.is_empty() && state.pods.is_none() {
            return Ok(Connection::Closed("the service's pods are unknown".to_owned()));
        } else if pods.is_empty() || state.is_stopped() {
            return Ok(Connection::NoPods);
        }
        let certificates = match k8s::tls::certificates(access, service, options).await {
            Err(CliError::Failed(reason)) => return Ok(Connection::Closed(reason)),
            certificates => certificates?,
        };
        let forwards = Forwards::open(access, &service.name_any(), &pods).await?;
        forwards.apply_to(options, service, certificates);
        Ok(Connection::Open(forwards))
    }

    pub fn is_open(&self) -> bool {
        matches!(self, Connection::Open(_))
    }

    /// Returns the replicas' statuses, or the reason why this user cannot query them.
    pub async fn rows(&self, options: &ServiceOptions) -> Result<Result<Vec<Row>, String>, CliError> {
        let forwards = match self {
            Connection::Open(forwards) => forwards,
            Connection::NoPods => return Ok(Ok(Vec::new())),
            Connection::Closed(reason) => return Ok(Err(reason.clone())),
        };
        // Accept replicas of any service, so that the diagnosis can report a mismatch.
        let rows = fetch_statuses(&ServiceOptions { service_id: None, ..options.clone() }).await?;
        let is_none_reachable = rows.iter().all(|row| row.response.is_err());
        if is_none_reachable && let Some(reason) = forwards.refusal() {
            return Ok(Err(reason));
        }
        Ok(Ok(forwards.explained(rows)))
    }
}

/// Like [`pod_names`], for the pods that were gathered.
pub fn known_pods(state: &ClusterState) -> Vec<String> {
    pod_names(&state.resource, state.pods.as_deref().unwrap_or_default())
}

/// Returns the names of the existing pods, and of the members' pods that are missing and may return.
pub fn pod_names(service: &ReplicatedService, pods: &[Pod]) -> Vec<String> {
    let members = service.status.iter().flat_map(|status| &status.members).filter_map(|member| member.pod.clone());
    // The pods of other sites are named SITE/POD.
    let members = members.filter(|pod| !pod.contains('/'));
    let replicas = pods.iter().filter(|pod| gather::is_replica(&service.name_any(), pod));
    let names: BTreeSet<String> = replicas.map(ResourceExt::name_any).chain(members).collect();
    names.into_iter().collect()
}

/// Diagnoses a service from its objects and from `rows`, with advice that names its pods and its cluster.
pub fn diagnose(access: &Access, state: &ClusterState, rows: Result<&[Row], &str>) -> Diagnosis {
    let namespace = &access.namespace;
    let name = state.resource.name_any();
    let members = state.resource.status.iter().flat_map(|status| &status.members);
    let pods: BTreeMap<ReplicaId, String> =
        members.filter_map(|member| Some((ReplicaId::parse(&member.replica_id)?, member.pod.clone()?))).collect();
    let wasm = state.resource.spec.state_machine.wasm.as_ref();
    let wanted_code = wasm.and_then(|wasm| wasm.sha256.parse().ok());
    let context = Context { wanted_code, ..Context::of_cluster(&access.tools, namespace, &name, pods) };
    why::of_cluster(state, rows, &context)
}
