//! The operator's command-line flags.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Parser, ValueEnum};

/// Runs the Lockstep operator, which watches ReplicatedService resources and manages their replicas.
///
/// Connects to the cluster that its pod runs in, or to the current kubeconfig context.
#[derive(Clone, Debug, Parser)]
#[command(name = "lockstep-operator", version, max_term_width = 110)]
pub struct Args {
    /// Watch only this namespace, which needs no permissions outside it. Defaults to all namespaces.
    #[arg(long, env = "LOCKSTEP_NAMESPACE", value_name = "NAMESPACE")]
    pub namespace: Option<String>,

    /// Replica image for services that do not set spec.image.
    #[arg(long, env = "LOCKSTEP_IMAGE", value_name = "IMAGE", default_value = "localhost/lockstep:dev")]
    pub image: String,

    /// Leave user and group ids to the platform, as OpenShift requires, unless a service sets
    /// spec.pod.securityContext.
    #[arg(long, env = "LOCKSTEP_ASSIGNED_IDS")]
    pub assigned_ids: bool,

    /// Pull code only from this registry or repository, such as registry.example.com:5000 or ghcr.io/acme. Can be
    /// repeated. Defaults to all registries.
    #[arg(long = "allowed-registry", env = "LOCKSTEP_ALLOWED_REGISTRIES", value_name = "REGISTRY",
          value_delimiter = ',', value_parser = registry)]
    pub allowed_registries: Vec<String>,

    /// Address on which to serve /metrics, /healthz and /readyz. [::] accepts IPv6 and IPv4.
    #[arg(long, env = "LOCKSTEP_LISTEN", value_name = "ADDRESS", default_value = "[::]:8080")]
    pub listen: SocketAddr,

    /// Run without leader election. Safe only if no other operator can manage the same resources.
    #[arg(long, env = "LOCKSTEP_NO_LEADER_ELECTION")]
    pub no_leader_election: bool,

    /// Name of the Lease used for leader election.
    #[arg(long, env = "LOCKSTEP_LEASE_NAME", value_name = "NAME", default_value = "lockstep-operator")]
    pub lease_name: String,

    /// Namespace of the Lease. Defaults to the watched namespace, then to that of the pod or kubeconfig context.
    #[arg(long, env = "LOCKSTEP_LEASE_NAMESPACE", value_name = "NAMESPACE")]
    pub lease_namespace: Option<String>,

    /// Name of this process in the Lease and in events. Defaults to a random name.
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pub identity: Option<String>,

    /// Seconds between two reconciles of an idle service.
    #[arg(long, env = "LOCKSTEP_POLL", value_name = "SECONDS", default_value = "10", value_parser = seconds)]
    pub poll: Duration,

    /// Maximum number of services that are reconciled at the same time.
    #[arg(long, env = "LOCKSTEP_CONCURRENCY", value_name = "NUMBER", default_value_t = 8,
          value_parser = clap::value_parser!(u16).range(1..=256))]
    pub concurrency: u16,

    /// Maximum number of services with a rollout in progress. Replacing an unhealthy pod does not count.
    #[arg(long, env = "LOCKSTEP_CONCURRENT_ROLLS", value_name = "NUMBER", default_value_t = 4,
          value_parser = clap::value_parser!(u16).range(1..))]
    pub concurrent_rolls: u16,

    /// Log level, or filter directives such as info,lockstep_operator=debug.
    #[arg(long, env = "LOCKSTEP_LOG_LEVEL", value_name = "LEVEL", default_value = "info")]
    pub log_level: String,

    /// Log format: text, or json for one object per line.
    #[arg(
        long,
        env = "LOCKSTEP_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text",
        hide_possible_values = true
    )]
    pub log_format: LogFormat,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

fn seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<u64>() {
        Ok(seconds @ 1..=3600) => Ok(Duration::from_secs(seconds)),
        _ => Err("use a number of seconds from 1 to 3600".to_owned()),
    }
}

fn registry(text: &str) -> Result<String, String> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-._:".contains(character);
    let is_part = |part: &str| !part.is_empty() && part.chars().all(is_allowed);
    let text = text.trim_end_matches('/');
    if text.split('/').all(is_part) {
        Ok(text.to_owned())
    } else {
        Err("use HOST[:PORT][/PATH], without a scheme".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn command_line_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn registry_has_no_scheme_or_wildcard() {
        assert_eq!(registry("localhost:5000/team/").as_deref(), Ok("localhost:5000/team"));
        assert!(["", "https://ghcr.io", "*.example.com"].iter().all(|text| registry(text).is_err()));
    }
}
