//! `spec.site`, and the numbering of the pods at all sites.
//!
//! A *place* is a pod at any site. That of a local pod is its ordinal, and each other site has a range from [`REMOTE`]
//! upwards. An action can therefore name a leader wherever it runs, while the maps of pods and claims never have an
//! entry for another site.
//!
//! The range of another site follows from its position in the list. For the service kv with the sites a, b and c, the
//! operator of b has this numbering:
//!
//! ```text
//! site   places     second pod   its name in the status
//! a      100..200   101          a/kv-1
//! b      0..100     1            kv-1
//! c      300..400   301          c/kv-1
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use lockstep_api::resource::{SiteService, Spec};
use lockstep_client::{ListedSite, genesis_from_json};
use lockstep_types::Genesis;
use serde_json::json;

use crate::model::code::Wanted;

/// The first place of another site, and the number of places that each has.
pub const REMOTE: usize = 100;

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
        let settings = [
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

    /// Returns all sites with their places, in the order of the list.
    pub fn all(&self) -> impl Iterator<Item = (&ListedSite, Range<usize>)> {
        self.sites.iter().enumerate().map(|(index, site)| {
            let first = if site.name == self.name { 0 } else { REMOTE * (index + 1) };
            (site, first..first + REMOTE)
        })
    }

    /// Returns the other sites with their places.
    pub fn others(&self) -> impl Iterator<Item = (&ListedSite, Range<usize>)> {
        self.all().filter(|(site, _)| site.name != self.name)
    }

    /// Returns true if the site with this name is listed before this one.
    pub fn is_after(&self, name: &str) -> bool {
        self.sites.iter().take_while(|site| site.name != self.name).any(|site| site.name == name)
    }

    /// Returns the place and the client address of each pod that another site may have.
    pub fn remote_addresses(&self) -> impl Iterator<Item = (usize, &String)> {
        self.others().flat_map(|(site, places)| places.zip(&site.addresses))
    }

    /// Returns the client addresses of the local pods, in the order of their ordinals.
    pub fn own_addresses(&self) -> &[String] {
        self.sites.iter().find(|site| site.name == self.name).map_or(&[], |site| &site.addresses)
    }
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
