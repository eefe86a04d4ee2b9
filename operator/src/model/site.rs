//! `spec.site`, and the types that identify the pods at all sites.
//!
//! A [`Place`] is a pod at any site. A local pod is known by its ordinal, and a [`RemotePod`] also by the position of
//! its site in the list. For the service kv with the sites a, b and c, the operator of b identifies the second pods so:
//!
//! ```text
//! site   SiteKey     Place                                       name in the status
//! a      Remote(0)   Remote(RemotePod { site: 0, ordinal: 1 })   a/kv-1
//! b      Local       Local(1)                                    kv-1
//! c      Remote(2)   Remote(RemotePod { site: 2, ordinal: 1 })   c/kv-1
//! ```
//!
//! Each value has the narrowest type that fits, so that the compiler keeps the sites apart:
//!
//! - Pods, claims and the actions that change them have a plain ordinal, and cannot refer to another site. So has the
//!   leader that hands over, because an operator moves leadership only away from its own pods.
//! - The responses of other sites are keyed by [`RemotePod`], and cannot stand in for those of a local pod.
//! - The current leader, its successor, a statement and a link have a [`Place`].
//!
//! For the same reason, `Service::pod_name` takes an ordinal: its result goes into calls to Kubernetes. The name of a
//! place, as the status and messages show it, comes from `Service::place_name`. Likewise, `Observed::replica` and
//! `Observed::is_ready` take an ordinal, and their `_at` variants a place.

use std::collections::BTreeMap;

use lockstep_api::resource::{SiteService, Spec, Status};
use lockstep_client::{ListedSite, genesis_from_json};
use lockstep_types::Genesis;
use serde_json::json;

use crate::model::code::Wanted;

/// A pod at any site. The local pods sort first, and the others follow in the order of the list of sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The pod with this ordinal in the operator's own cluster.
    Local(usize),
    /// A pod at another site.
    Remote(RemotePod),
}

/// A pod at another site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemotePod {
    /// The position of its site in [`Site::sites`].
    pub site: usize,
    /// Its ordinal at that site.
    pub ordinal: usize,
}

/// Identifies the site of a [`Place`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteKey {
    /// The operator's own site.
    Local,
    /// The other site at this position in [`Site::sites`].
    Remote(usize),
}

impl Place {
    /// Returns the ordinal of a local pod, or `None` for a pod at another site.
    pub fn local(self) -> Option<usize> {
        match self {
            Place::Local(ordinal) => Some(ordinal),
            Place::Remote(_) => None,
        }
    }

    /// Returns the site of the pod.
    pub fn site(self) -> SiteKey {
        match self {
            Place::Local(_) => SiteKey::Local,
            Place::Remote(pod) => SiteKey::Remote(pod.site),
        }
    }

    /// Returns the ordinal that the pod has at its own site. To act on a pod or a claim, use [`Place::local`].
    pub fn ordinal_at_site(self) -> usize {
        match self {
            Place::Local(ordinal) | Place::Remote(RemotePod { ordinal, .. }) => ordinal,
        }
    }
}

impl RemotePod {
    /// Returns true if the pod belongs to this site.
    pub fn is_at(self, site: SiteKey) -> bool {
        site == SiteKey::Remote(self.site)
    }
}

/// This resource's part in a service with several sites.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Site {
    pub name: String,
    pub is_leaving: bool,
    /// All sites. Each address has a port.
    pub sites: Vec<ListedSite>,
    pub service: SiteService,
    /// The genesis on which the sites of a Byzantine service have agreed.
    pub genesis: Option<Genesis>,
    /// The parts of the spec that go into the replicated state or decide whether a message may be repeated, by field.
    /// Every release must write the same.
    pub settings: BTreeMap<String, String>,
}

impl Site {
    /// Reads the field of a spec that has passed the CRD's rules.
    pub fn read(spec: &Spec, code: Option<&Wanted>) -> Result<Option<Self>, String> {
        let Some(site) = &spec.site else { return Ok(None) };
        let sites = site.sites.iter().map(|site| ListedSite {
            name: site.name.clone(),
            addresses: site.endpoints().map(|(host, port)| format!("{host}:{port}")).collect(),
        });

        // Sites compare their settings as text, so the order of the destinations in the spec must not matter.
        let mut destinations: Vec<String> = spec
            .destinations()
            .iter()
            .map(|destination| {
                json!([destination.name, destination.is_lockstep(), destination.idempotency]).to_string()
            })
            .collect();
        destinations.sort();
        let (keys, events) = spec.retention_seconds()?;
        let limits = code.map(|code| format!("{},{}", code.limits.steps, code.limits.memory_bytes));
        // Any site can become the primary, which activates the code.
        let keeps_code = spec.restore.as_ref().is_some_and(|restore| restore.keep_code);
        let settings = [
            ("restore.keepCode", Some(keeps_code.to_string())),
            ("stateMachine.wasm.sha256", code.map(|code| code.id.to_string())),
            ("stateMachine.wasm.limits", limits),
            ("stateMachine.wasm.destinations", Some(destinations.join(","))),
            ("quota", spec.quota_bytes()?.map(|bytes| bytes.to_string())),
            ("retention", Some(format!("{keys},{events}"))),
        ];

        let genesis = site.genesis.as_ref().map(|json| genesis_from_json(json.as_bytes())).transpose();
        let genesis = genesis.map_err(|error| format!("spec.site.genesis: {error}"))?;
        Ok(Some(Site {
            genesis,
            name: site.name.clone(),
            is_leaving: site.leaving,
            sites: sites.collect(),
            service: site.service.clone().unwrap_or_default(),
            settings: settings.map(|(field, value)| (field.to_owned(), value.unwrap_or_default())).into(),
        }))
    }

    /// Returns all sites with their keys, in the order of the list.
    pub fn all(&self) -> impl Iterator<Item = (&ListedSite, SiteKey)> {
        self.sites.iter().enumerate().map(|(index, site)| {
            let key = if site.name == self.name { SiteKey::Local } else { SiteKey::Remote(index) };
            (site, key)
        })
    }

    /// Returns the other sites with their keys.
    pub fn others(&self) -> impl Iterator<Item = (&ListedSite, SiteKey)> {
        self.all().filter(|(site, _)| site.name != self.name)
    }

    /// Returns true if the site with this name is listed before this one.
    pub fn is_after(&self, name: &str) -> bool {
        self.sites.iter().take_while(|site| site.name != self.name).any(|site| site.name == name)
    }

    /// Returns each pod that another site may have, with its client address.
    pub fn remote_addresses(&self) -> impl Iterator<Item = (RemotePod, &String)> {
        let others = self.sites.iter().enumerate().filter(|(_, listed)| listed.name != self.name);
        others.flat_map(|(site, listed)| {
            let addresses = listed.addresses.iter().enumerate();
            addresses.map(move |(ordinal, address)| (RemotePod { site, ordinal }, address))
        })
    }

    /// Returns the client addresses of the local pods, in the order of their ordinals.
    pub fn own_addresses(&self) -> &[String] {
        self.sites.iter().find(|site| site.name == self.name).map_or(&[], |site| &site.addresses)
    }
}

/// Returns true if the spec, whose field is `site`, has just dropped all other sites that have voters.
///
/// The API server [refuses](lockstep_api::rules::site::OTHERS_KEPT) that, unless its CRD is older than the operator.
/// `status.sites` stands in for the previous spec, because it has the list on which the operator last acted.
pub fn is_taken_out(site: Option<&Site>, status: &Status) -> bool {
    let voters = status.members.iter().filter(|member| !member.standby);
    let voting_sites: Vec<&str> = voters.filter_map(|voter| site_of(voter.pod.as_deref()?)).collect();
    let was_listed = |name: &&str| status.sites.iter().any(|listed| listed.name == *name);
    let is_listed = |name: &&str| site.is_some_and(|site| site.sites.iter().any(|listed| listed.name == *name));
    voting_sites.iter().any(was_listed) && !voting_sites.iter().any(is_listed)
}

/// Splits an address of a [`Site`] into its host and its client port.
pub fn host_and_port(address: &str) -> (&str, i32) {
    let split = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    split.expect("`Site::read` gives each address a port")
}

/// Returns the site in the name of a pod, unless the pod is local.
pub fn site_of(pod: &str) -> Option<&str> {
    pod.split_once('/').map(|(site, _)| site)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use k8s_openapi::jiff::Timestamp;
    use lockstep_api::rules;

    use super::*;
    use crate::conditions;
    use crate::model::validate::tests::resource;
    use crate::model::validate::{Defaults, Invalid, validate};

    /// Validates the manifest of site a with this list of sites. Without any, it has no `spec.site`.
    fn apply(names: &str, status: &Status) -> Result<(), Invalid> {
        let mut yaml = include_str!("../../../examples/kv.yaml").replace("replicas: 3", "replicas: 1");
        if !names.is_empty() {
            let sites: Vec<_> = names.chars().map(|name| json!({"name": name, "addresses": [name]})).collect();
            yaml += "  tls: {clients: Required, secrets: {replica: r, admin: a}}\n";
            yaml += &format!("  site: {}\n", json!({"name": "a", "sites": sites}));
        }
        let mut resource = resource(&yaml);
        resource.status = Some(status.clone());
        validate(&resource, &Defaults { image: "lockstep".into(), assigned_ids: false }).map(drop)
    }

    fn status(sites: &str, pods: &[&str]) -> Status {
        let sites: Vec<_> = sites.chars().map(|name| json!({"name": name})).collect();
        let members: Vec<_> = pods.iter().map(|pod| json!({"pod": pod, "slot": 1, "replicaId": pod})).collect();
        serde_json::from_value(json!({"sites": sites, "members": members})).expect("a status")
    }

    #[test]
    fn operator_leaves_a_site_alone_until_its_own_manifest_returns() {
        let running = status("abc", &["kv-0", "b/kv-0", "c/kv-0"]);
        for names in ["", "a", "axy"] {
            let invalid = apply(names, &running).expect_err(names);
            assert!(invalid.to_string().ends_with(rules::site::OTHERS_KEPT.1), "{invalid}");

            let reported = conditions::invalid(&running, Some(2), &invalid, &Time(Timestamp::UNIX_EPOCH));
            assert!(apply(names, &reported).is_err(), "{names} is accepted by the next reconcile");
            assert!(apply("abc", &reported).is_ok());
        }
    }

    #[test]
    fn moved_replaced_and_stored_sites_are_managed() {
        assert!(apply("", &status("ab", &["kv-0"])).is_ok());
        assert!(apply("abd", &status("abc", &["kv-0", "b/kv-0", "c/kv-0"])).is_ok());
        assert!(apply("", &status("", &["kv-0", "kv-1", "c/kv-0"])).is_ok());
    }
}
