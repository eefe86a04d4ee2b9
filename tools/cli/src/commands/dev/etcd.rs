//! The suggested commands for a service with etcd's API.

use lockstep_tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};

use super::fleet::Fleet;
use crate::local::directory::admin_directory;
use crate::text::{absolute, quoted};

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
