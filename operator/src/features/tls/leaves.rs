//! The certificates that the operator issues for a service.

use std::net::IpAddr;

use lockstep_api::resource::{ClientCertificate, DELIVERY_WORKER};
use lockstep_tls::{Grant, Identity, IdentityError};

use crate::model::validate::Service;

/// A certificate that the operator keeps in a Secret.
#[derive(Clone, Debug)]
pub struct Leaf {
    /// The name of the Secret.
    pub secret: String,
    /// The common name, which a machine sees as the name of its caller.
    pub name: String,
    /// The holder.
    pub identity: Identity,
    /// The DNS names and IP addresses, in order.
    pub hosts: Vec<String>,
}

/// Returns the certificates to issue, and a message for each entry of `clientCertificates` that is invalid. Such an
/// entry does not make the whole resource invalid, because that would stop all renewals.
pub fn leaves(service: &Service) -> (Vec<Leaf>, Vec<String>) {
    let settings = &service.tls;
    let leaf =
        |secret: &str, name: &str, identity| Leaf { secret: secret.into(), name: name.into(), identity, hosts: vec![] };
    let mut leaves = vec![
        Leaf { hosts: hosts(service), ..leaf(&settings.replica_secret, &service.name, settings.replica_identity()) },
        leaf(&settings.admin_secret, &service.name, settings.admin_identity()),
    ];
    leaves.extend(settings.delivery_secret.iter().map(|it| leaf(it, DELIVERY_WORKER, settings.delivery_identity())));
    let reserved =
        [settings.ca_secret.clone(), service.token_name(), service.admin_key_name(), service.delivery_key_name()];
    let mut invalid = vec![];
    for entry in &settings.clients {
        let name = &entry.secret_name;
        let is_used = reserved.contains(name) || leaves.iter().any(|leaf| leaf.secret == *name);
        match grant(entry) {
            _ if is_used => invalid.push(format!("the service uses the name {name} for another Secret; change it")),
            Ok(grant) => leaves.push(leaf(name, name, Identity::client(settings.service.clone(), grant))),
            Err(error) => invalid.push(format!("{name}: {error}")),
        }
    }
    (leaves, invalid.iter().map(|message| format!("spec.tls.clientCertificates: {message}")).collect())
}

fn grant(entry: &ClientCertificate) -> Result<Grant, IdentityError> {
    Grant::new(entry.role.parse()?, entry.prefixes.iter().map(String::as_bytes))
}

/// Returns the names under which clients that check host names may reach a replica.
fn hosts(service: &Service) -> Vec<String> {
    let (namespace, peers) = (&service.namespace, service.peers_name());
    let suffixes = ["".to_owned(), format!(".{namespace}"), format!(".{namespace}.svc")];
    let suffixes = [&suffixes[..], &[format!(".{namespace}.svc.cluster.local")]].concat();
    let mut hosts = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let web = service.has_web_port().then(|| service.web_name());
    for name in [service.name.clone(), format!("*.{peers}"), peers].into_iter().chain(web) {
        hosts.extend(suffixes.iter().map(|suffix| format!("{name}{suffix}")));
    }
    // A certificate stores an address as bytes, so only the canonical text compares as equal later.
    let canonical = |host: &String| host.parse::<IpAddr>().map_or_else(|_| host.clone(), |ip| ip.to_string());
    hosts.extend(service.tls.extra_hosts.iter().map(canonical));
    hosts.sort();
    hosts.dedup();
    hosts
}
