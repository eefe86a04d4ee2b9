//! Reads the claims and Secrets whose [`consent`] a service needs.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::consent::{self, Shared};
use crate::model::problem::Problem;

impl Cluster<'_> {
    /// Returns the metadata of an object, unless it is missing or being deleted.
    pub async fn shared(&self, object: Shared<'_>) -> Result<Option<ObjectMeta>, Error> {
        let found = match object {
            Shared::Claim(name) => self.get::<PersistentVolumeClaim>(name).await?.map(|claim| claim.metadata),
            Shared::Secret(name) => self.get::<Secret>(name).await?.map(|secret| secret.metadata),
        };
        Ok(found.filter(|metadata| metadata.deletion_timestamp.is_none()))
    }

    /// Returns the problem if the service may not use `object`.
    pub async fn lacks_consent(&self, object: Option<Shared<'_>>) -> Result<Option<Problem>, Error> {
        let service = self.service;
        let Some(object) = object else { return Ok(None) };
        match self.shared(object).await? {
            Some(found) if consent::is_given(&service.name, &found) || object.is_exempt(service) => Ok(None),
            Some(_) | None => Ok(Some(object.problem(service))),
        }
    }
}
