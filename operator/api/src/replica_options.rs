//! The translation of a spec into the options of a replica, for both the operator and `lockstep dev`.
//!
//! A replica takes each option as a flag or as an environment variable. `lockstep dev` passes all of them as flags.
//! The operator passes most as variables, because an older image ignores an unknown variable but rejects an unknown
//! flag.
//!
//! ```text
//! spec                                   flag                  variable
//! consensus: {electionTimeoutMs: 2000}   --election-ms=2000    LOCKSTEP_ELECTION_MS=2000
//! ```
//!
//! To pass a new field to the replicas, add it to [`ReplicaOptions::of`]. The options and their order are part of the
//! pod template, and a change of the template restarts the pods. An unset field must therefore add no option.

use std::fmt::Display;

use crate::resource::{FaultModel, Spec};

/// The log level of a spec that sets none.
const LOG_LEVEL: &str = "info";
/// The replica's default for `--retain-bytes`.
const RETAIN_BYTES: u64 = 256 << 20;

/// One option of a replica, with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaOption {
    /// The name of the flag, without the leading dashes.
    name: &'static str,
    /// `None` for a switch, whose flag takes no value.
    value: Option<String>,
}

impl ReplicaOption {
    fn new(name: &'static str, value: impl Display) -> Self {
        ReplicaOption { name, value: Some(value.to_string()) }
    }

    fn switch(name: &'static str) -> Self {
        ReplicaOption { name, value: None }
    }

    /// Returns the option as an argument, such as `--election-ms=2000`.
    pub fn flag(&self) -> String {
        match &self.value {
            Some(value) => format!("--{}={value}", self.name),
            None => format!("--{}", self.name),
        }
    }

    /// Returns the name and the value of the option's environment variable.
    pub fn variable(&self) -> (String, String) {
        let name = format!("LOCKSTEP_{}", self.name.to_uppercase().replace('-', "_"));
        let value = self.value.as_deref().unwrap_or("true");
        (name, value.to_owned())
    }
}

/// The options that a spec gives to each of its replicas. The caller adds addresses and paths of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaOptions {
    /// The log filter, which a pod gets as a flag.
    pub log_level: ReplicaOption,
    /// The other options that a pod gets as flags.
    pub flags: Vec<ReplicaOption>,
    /// The options that a pod gets as variables.
    pub variables: Vec<ReplicaOption>,
    /// The options with which a replica refuses to start unless it has certificates. [`Self::tls`] includes them.
    needing_certificates: Vec<ReplicaOption>,
    is_byzantine: bool,
}

impl ReplicaOptions {
    /// Translates a spec.
    ///
    /// # Errors
    /// The validation message, if a size is not a quantity that fits in a `u64`.
    pub fn of(spec: &Spec) -> Result<Self, String> {
        let consensus = spec.consensus.clone().unwrap_or_default();
        let etcd = spec.etcd.clone().unwrap_or_default();
        let client_limits = spec.client_limits.clone().unwrap_or_default();
        let upgrade = spec.upgrade.clone().unwrap_or_default();
        let is_byzantine = spec.fault_model == FaultModel::Byzantine;

        let mut variables = Vec::new();
        push_if_set(&mut variables, "election-ms", consensus.election_timeout_ms);
        push_if_set(&mut variables, "etcd-compaction", etcd.compaction);
        push_if_set(&mut variables, "etcd-progress-interval", etcd.progress_interval);
        push_if_set(&mut variables, "etcd-max-txn-ops", etcd.max_txn_ops);
        push_if_set(&mut variables, "etcd-token-ttl", etcd.token_ttl);
        push_if_set(&mut variables, "max-connections", client_limits.connections);
        push_if_set(&mut variables, "max-streams", client_limits.streams_per_connection);
        push_if_set(&mut variables, "max-watchers", client_limits.event_streams);
        push_if_set(&mut variables, "client-memory-bytes", client_limits.memory_bytes()?);
        push_if_set(&mut variables, "compatible-with", upgrade.compatible_with);

        // These flags are omitted at their default values, so that images that predate them still start.
        let mut flags = Vec::new();
        let retain_bytes = spec.snapshots.retain_log()?;
        if retain_bytes != RETAIN_BYTES {
            flags.push(ReplicaOption::new("retain-bytes", retain_bytes));
        }
        if is_byzantine {
            flags.push(ReplicaOption::new("fault-model", "byzantine"));
        }

        let mut needing_certificates = Vec::new();
        if etcd.client_certificate_optional == Some(true) {
            needing_certificates.push(ReplicaOption::switch("etcd-client-certificate-optional"));
        }
        if etcd.common_name_users == Some(true) {
            needing_certificates.push(ReplicaOption::switch("etcd-common-name-users"));
        }

        let log_level = ReplicaOption::new("log-level", spec.log_level.as_deref().unwrap_or(LOG_LEVEL));
        Ok(ReplicaOptions { log_level, flags, variables, needing_certificates, is_byzantine })
    }

    /// Returns the options that every replica gets, whether or not it has certificates or a web port.
    pub fn common(&self) -> impl Iterator<Item = &ReplicaOption> {
        std::iter::once(&self.log_level).chain(&self.flags).chain(&self.variables)
    }

    /// Returns the further options of a replica whose certificates are in `directory`.
    ///
    /// The caller says which ports require TLS, because the operator reaches the modes of `spec.tls` in steps.
    pub fn tls(&self, directory: impl Display, clients_required: bool, peers_required: bool) -> Vec<ReplicaOption> {
        let mode = |is_required: bool| if is_required { "required" } else { "optional" };
        let mut options =
            vec![ReplicaOption::new("tls-dir", directory), ReplicaOption::new("tls-clients", mode(clients_required))];
        // The peers of a Byzantine service always require TLS.
        if !self.is_byzantine {
            options.push(ReplicaOption::new("tls-peers", mode(peers_required)));
        }
        options.extend_from_slice(&self.needing_certificates);
        options
    }

    /// Returns the further options of a replica that serves the web port at `address`.
    pub fn web(address: impl Display, settings_file: impl Display) -> [ReplicaOption; 2] {
        [ReplicaOption::new("web-listen", address), ReplicaOption::new("web-config", settings_file)]
    }
}

fn push_if_set(options: &mut Vec<ReplicaOption>, name: &'static str, value: Option<impl Display>) {
    if let Some(value) = value {
        options.push(ReplicaOption::new(name, value));
    }
}
