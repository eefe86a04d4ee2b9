//! Reads objects, past the watch cache.

use std::fmt::Debug;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams};
use kube::core::{DeserializeGuard, NamespaceResourceScope};
use lockstep_api::resource::ReplicatedService;
use lockstep_types::ServiceId;
use serde::de::DeserializeOwned;

use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::model::validate::Service;

/// Reads the resource. Returns `None` if it does not exist.
pub async fn resource(
    context: &Context,
    namespace: &str,
    name: &str,
) -> Result<Option<DeserializeGuard<ReplicatedService>>, Error> {
    let api: Api<DeserializeGuard<ReplicatedService>> = Api::namespaced(context.client.clone(), namespace);
    api.get_opt(name).await.map_err(Error::kube("failed to read the resource"))
}

/// Returns the services that the resources of all namespaces have recorded.
pub async fn recorded_services(context: &Context) -> Result<Vec<ServiceId>, Error> {
    let api: Api<DeserializeGuard<ReplicatedService>> = Api::all(context.client.clone());
    let listed = api.list(&ListParams::default()).await.map_err(Error::kube("failed to list the resources"))?;
    let resources = listed.items.into_iter().filter_map(|resource| resource.0.ok());
    Ok(resources.filter_map(|resource| ServiceId::parse(resource.status?.service_id.as_deref()?)).collect())
}

/// Reads a Secret of the service's namespace. Returns `None` if it does not exist.
pub async fn secret(context: &Context, service: &Service, name: &str) -> Result<Option<Box<Secret>>, Error> {
    get(context, service, name).await.map_err(|error| match &error {
        Error::Kube { source, .. } if matches!(&**source, kube::Error::Api(status) if status.code == 403) => {
            Error::SecretForbidden(name.to_owned())
        }
        _ => error,
    })
}

/// Reads an object of the service's namespace. Returns `None` if it does not exist.
pub async fn get<K>(context: &Context, service: &Service, name: &str) -> Result<Option<Box<K>>, Error>
where
    K: kube::Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Debug,
{
    let api: Api<K> = Api::namespaced(context.client.clone(), &service.namespace);
    let found = api.get_opt(name).await.map_err(Error::kube(&format!("failed to read {} {name}", K::kind(&()))))?;
    Ok(found.map(Box::new))
}
