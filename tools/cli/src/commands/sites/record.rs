//! The record: the file `NAME.sites` beside the manifests, with every input of the command except the resource.
//!
//! It holds no secret, and both the command and its user write it:
//!
//! ```yaml
//! sites:
//! - {name: a, addresses: [kv.a.example], namespace: shop}
//! - {name: b, addresses: ["192.0.2.7:30400"], service: {type: NodePort}}
//! service: {type: LoadBalancer}
//! ca: {directory: site-ca, fingerprint: 5d41402a…}
//! serviceName: default/kv
//! lifetime: 8760h
//! ```
//!
//! Its name does not end in `.yaml`, so that `kubectl apply -f DIR` does not take it for a manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use lockstep_api::resource::Site;
use lockstep_client::genesis_from_json;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::secrets;
use crate::CliError;
use crate::commands::certificate::lifetime;
use crate::files::input;

const HEADER: &str = "# The inputs of `lockstep sites`. Keep this file in Git, and run the command after an edit.\n";

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Record {
    #[serde(default)]
    pub sites: Vec<SiteRecord>,
    #[serde(default)]
    pub service: Exposure,
    /// The CA that all sites share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<Ca>,
    /// The NAMESPACE/NAME in the certificates. It stays when a namespace changes, because the replicas would reject the
    /// certificates that their peers and clients still hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<String>,
    /// The certificates of further CAs that the Secrets trust, each in PEM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trust: Vec<String>,
    /// The text of a Byzantine service's genesis.json.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub genesis: Option<String>,
}

/// The settings of one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SiteRecord {
    pub name: String,
    pub addresses: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<usize>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// What differs from [`Record::service`] at this site.
    #[serde(default, skip_serializing_if = "Exposure::is_empty")]
    pub service: Exposure,
    /// The site's own CA, if the sites do not share one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<Ca>,
}

/// The value of `spec.site.service`. Unlike the resource's own type, it rejects unknown keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Exposure {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub type_: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer_class: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer_source_ranges: Option<Vec<String>>,
}

/// A CA that issues certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ca {
    /// Where the command looks for the CA without `--ca`.
    pub directory: PathBuf,
    /// The SHA-256 of its certificate. It is absent until the CA has issued the first Secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fingerprint: Option<String>,
}

impl Record {
    /// Reads the file, if it exists.
    pub fn read(path: &Path) -> Result<Option<Record>, CliError> {
        let invalid = |cause: String| CliError::Usage(format!("{}: {cause}", path.display()));
        let text = match input::text(path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(invalid(error.to_string())),
        };
        Record::parse(&text).map(Some).map_err(invalid)
    }

    /// Parses the file, and checks the values that the validation of the manifests does not cover.
    fn parse(text: &str) -> Result<Record, String> {
        let mut record: Record = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        if let Some(text) = &record.lifetime {
            lifetime(text).map_err(|cause| format!("lifetime: {cause}"))?;
        }
        if let Some(genesis) = &record.genesis {
            genesis_from_json(genesis).map_err(|cause| format!("genesis: {cause}"))?;
        }
        if record.ca.is_some() && record.sites.iter().any(|site| site.ca.is_some()) {
            return Err("set ca either once for all sites, or in the sites that have their own".to_owned());
        }

        // An entry that a user has pasted may hold several certificates.
        for entry in std::mem::take(&mut record.trust) {
            let certificates = secrets::split_certificates(&entry).map_err(|cause| format!("trust: {cause}"))?;
            record.trust.extend(certificates);
        }
        Ok(record)
    }

    /// Returns the text of the file.
    pub fn to_text(&self) -> Result<String, CliError> {
        let yaml = serde_saphyr::to_string(self).map_err(CliError::failed)?;
        Ok(format!("{HEADER}{yaml}"))
    }

    pub fn site(&self, name: &str) -> Option<&SiteRecord> {
        self.sites.iter().find(|site| site.name == name)
    }

    /// Returns the site that an option names.
    pub fn site_mut(&mut self, name: &str) -> Result<&mut SiteRecord, String> {
        let site = self.sites.iter_mut().find(|site| site.name == name);
        site.ok_or_else(|| format!("site {name:?} is not among --site, or the recorded sites"))
    }

    /// Returns the CA that issues the certificates of a site.
    pub fn ca_of(&self, site: &str) -> Option<&Ca> {
        let own = self.site(site).and_then(|site| site.ca.as_ref());
        own.or(self.ca.as_ref())
    }

    /// Returns the value of `spec.site.sites`.
    pub fn listed_sites(&self) -> Vec<Site> {
        let listed = |recorded: &SiteRecord| {
            let mut site = Site::default();
            site.name.clone_from(&recorded.name);
            site.addresses.clone_from(&recorded.addresses);
            site
        };
        self.sites.iter().map(listed).collect()
    }

    /// Returns the settings of a site's Services.
    pub fn exposure_at(&self, site: &SiteRecord) -> Exposure {
        let shared = self.service.clone();
        let own = site.service.clone();
        let mut annotations = shared.annotations;
        annotations.extend(own.annotations);
        Exposure {
            type_: own.type_.or(shared.type_),
            annotations,
            load_balancer_class: own.load_balancer_class.or(shared.load_balancer_class),
            load_balancer_source_ranges: own.load_balancer_source_ranges.or(shared.load_balancer_source_ranges),
        }
    }

    /// Returns a line for each setting that differs from `earlier`.
    pub fn changes_since(&self, earlier: &Record) -> Vec<String> {
        let before = earlier.settings();
        let after = self.settings();
        let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        let describe = |key: &String| match (before.get(key), after.get(key)) {
            (Some(old), Some(new)) if old != new => Some(format!("changed {key} from {old} to {new}")),
            (None, Some(new)) => Some(format!("set {key} to {new}")),
            (Some(old), None) => Some(format!("removed {key}, which was {old}")),
            _ => None,
        };
        keys.into_iter().filter_map(describe).collect()
    }

    /// Returns each setting under a key such as `sites.a.replicas`, with a value that fits into a line.
    fn settings(&self) -> BTreeMap<String, String> {
        let mut tree = json!(self);
        tree["sites"] = self.sites.iter().map(|site| site.name.as_str()).collect();
        tree["trust"] = self.trust.iter().map(|certificate| secrets::fingerprint(certificate)).collect();
        if let Some(Ok(genesis)) = self.genesis.as_ref().map(genesis_from_json) {
            tree["genesis"] = format!("that of service {}", genesis.service).into();
        }

        let mut settings = BTreeMap::new();
        flatten("", &tree, &mut settings);
        for site in &self.sites {
            let mut fields = json!(site);
            fields["name"] = Value::Null;
            flatten(&format!("sites.{}", site.name), &fields, &mut settings);
        }
        settings
    }
}

impl SiteRecord {
    pub fn replica_count(&self) -> usize {
        self.replicas.unwrap_or(self.addresses.len())
    }
}

impl Exposure {
    fn is_empty(&self) -> bool {
        *self == Exposure::default()
    }
}

/// Adds the values below `key` to `settings`. A list counts as one value, and an empty one as none.
fn flatten(key: &str, value: &Value, settings: &mut BTreeMap<String, String>) {
    let text = match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                let inner_key = if key.is_empty() { name.clone() } else { format!("{key}.{name}") };
                flatten(&inner_key, field, settings);
            }
            return;
        }
        Value::Null => return,
        Value::Array(items) if items.is_empty() => return,
        Value::Array(items) => items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    settings.insert(key.to_owned(), text);
}
