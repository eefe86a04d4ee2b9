//! The certificates that the operator issues for a service.

use lockstep_api::resource::{ClientCertificate, DELIVERY_WORKER, replica_hosts};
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
    let hosts = replica_hosts(&service.namespace, &service.name, service.has_web_port(), settings.extra_hosts.clone());
    let mut leaves = vec![
        Leaf { hosts, ..leaf(&settings.replica_secret, &service.name, settings.replica_identity()) },
        leaf(&settings.admin_secret, &service.name, settings.admin_identity()),
    ];
    if let Some(secret) = &settings.delivery_secret {
        leaves.push(leaf(secret, DELIVERY_WORKER, settings.delivery_identity()));
    }

    let reserved =
        [settings.ca_secret.clone(), service.token_name(), service.admin_key_name(), service.delivery_key_name()];
    let mut invalid = vec![];
    for entry in &settings.clients {
        let name = &entry.secret_name;
        let is_used = reserved.contains(name) || leaves.iter().any(|leaf| leaf.secret == *name);
        if is_used {
            invalid.push(format!("the service uses the name {name} for another Secret; change it"));
            continue;
        }
        match grant(entry) {
            Ok(grant) => leaves.push(leaf(name, name, Identity::client(settings.service.clone(), grant))),
            Err(error) => invalid.push(format!("{name}: {error}")),
        }
    }
    (leaves, invalid.iter().map(|message| format!("spec.tls.clientCertificates: {message}")).collect())
}

fn grant(entry: &ClientCertificate) -> Result<Grant, IdentityError> {
    Grant::new(entry.role.parse()?, entry.prefixes.iter().map(String::as_bytes))
}
