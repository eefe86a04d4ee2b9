//! The replica options and the suggested commands of a service with etcd's API.

use lockstep_api::resource::EtcdSettings;
use lockstep_tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};

use super::fleet::Fleet;
use crate::local::directory::admin_directory;
use crate::text::{absolute, quoted};

/// Returns the options that apply `spec.etcd` to a replica.
pub fn replica_options(settings: &EtcdSettings) -> impl Iterator<Item = String> {
    let values = [
        ("compaction", settings.compaction.clone()),
        ("progress-interval", settings.progress_interval.clone()),
        ("max-txn-ops", settings.max_txn_ops.map(|count| count.to_string())),
        ("token-ttl", settings.token_ttl.clone()),
    ];
    let flags = [
        ("--etcd-client-certificate-optional", settings.client_certificate_optional),
        ("--etcd-common-name-users", settings.common_name_users),
    ];
    let values = values.into_iter().filter_map(|(name, value)| Some(format!("--etcd-{name}={}", value?)));
    values.chain(flags.into_iter().filter(|(_, value)| *value == Some(true)).map(|(flag, _)| flag.to_owned()))
}

/// Returns the shell commands with which a user can try the service.
pub fn examples(fleet: &Fleet) -> Vec<String> {
    let certificates = admin_directory(&fleet.directory).map(|directory| absolute(&directory));
    let scheme = if certificates.is_some() { "https://" } else { "" };
    let endpoints: Vec<String> =
        (0..fleet.len()).map(|index| format!("{scheme}{}", fleet.ports().client(index))).collect();
    let mut lines = Vec::new();
    if let Some(directory) = certificates {
        for (name, file) in [("CACERT", CA_FILE), ("CERT", CERTIFICATE_FILE), ("KEY", KEY_FILE)] {
            lines.push(format!("export ETCDCTL_{name}={}", quoted(directory.join(file).display())));
        }
    }
    for command in ["put colour blue", "get colour", "watch colour"] {
        lines.push(format!("etcdctl --endpoints {} {command}", endpoints.join(",")));
    }
    lines.push("lockstep status".to_owned());
    lines
}
