//! What the manifests and Secrets of an earlier run tell. Release 0.1.3 wrote them without a record.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lockstep_api::resource::{self, ReplicatedService};
use serde_json::{Value, json};

use super::record::{Exposure, Record, SiteRecord};
use super::{name_of, secrets};
use crate::files::input;

pub fn manifest_name(site: &str) -> String {
    format!("{site}.yaml")
}

pub fn secrets_name(site: &str) -> String {
    format!("{site}.secrets.yaml")
}

/// Returns a site's manifest, if the directory has a valid one for this service.
pub fn manifest(directory: &Path, service: &ReplicatedService, site: &str) -> Option<ReplicatedService> {
    let text = input::text(&directory.join(manifest_name(site))).ok()?;
    let manifest = resource::parse(&text).ok()?;
    let is_of_service = manifest.spec.site.is_some() && name_of(&manifest) == name_of(service);
    is_of_service.then_some(manifest)
}

/// Returns the fingerprints of the CAs that a site's Secrets trust, starting with their issuer. The result is `None`
/// if the file is missing, encrypted, or for another service.
pub fn trusted_cas(directory: &Path, service: &ReplicatedService, site: &str) -> Option<Vec<String>> {
    let text = input::text(&directory.join(secrets_name(site))).ok()?;
    let first_document = text.split("\n---").next()?;
    let secret: Value = serde_saphyr::from_str(first_document).ok()?;
    if secret["metadata"]["name"] != secrets::names(service)["replica"] {
        return None;
    }
    let bundle = STANDARD.decode(secret["data"]["ca.crt"].as_str()?).ok()?;
    let certificates = secrets::split_certificates(&String::from_utf8_lossy(&bundle)).ok()?;
    Some(certificates.iter().map(|certificate| secrets::fingerprint(certificate)).collect())
}

/// Derives a record from the manifests of these sites, with the edits that a user has made to their namespaces and
/// Services. The result is `None` if none of them has a manifest.
pub fn record(directory: &Path, service: &ReplicatedService, sites: &[SiteRecord]) -> Option<Record> {
    let manifests: Vec<_> = sites.iter().filter_map(|site| manifest(directory, service, &site.name)).collect();
    let first = manifests.first()?;
    let first_settings = first.spec.site.as_ref()?;
    let Exposure { type_, annotations, .. } = exposure(first);
    let mut record = Record {
        service: Exposure { type_, annotations, ..Exposure::default() },
        service_name: first.spec.tls.as_ref().and_then(|tls| tls.service_name.clone()),
        genesis: manifests.iter().find_map(|manifest| manifest.spec.site.as_ref()?.genesis.clone()),
        ..Record::default()
    };

    for listed in &first_settings.sites {
        let mut site =
            SiteRecord { name: listed.name.clone(), addresses: listed.addresses.clone(), ..SiteRecord::default() };
        if let Some(manifest) = manifest(directory, service, &site.name) {
            let replicas = usize::try_from(manifest.spec.replicas).ok();
            site.replicas = replicas.filter(|count| *count != site.addresses.len());
            site.leaving = manifest.spec.site.as_ref().is_some_and(|settings| settings.leaving);
            if manifest.metadata.namespace != service.metadata.namespace {
                site.namespace.clone_from(&manifest.metadata.namespace);
            }

            // Keep only what differs from the settings of all sites.
            site.service = exposure(&manifest);
            site.service.type_.take_if(|own| Some(&*own) == record.service.type_.as_ref());
            site.service.annotations.retain(|key, value| record.service.annotations.get(key) != Some(&*value));
        }
        record.sites.push(site);
    }
    Some(record)
}

fn exposure(manifest: &ReplicatedService) -> Exposure {
    let settings = manifest.spec.site.as_ref().and_then(|site| site.service.as_ref());
    serde_json::from_value(json!(settings)).unwrap_or_default()
}
