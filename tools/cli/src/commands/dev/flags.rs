//! The command line of a replica: its local addresses and paths, and the options that the spec also gives to a pod.

use lockstep_api::replica_options::{ReplicaOption, ReplicaOptions};
use lockstep_api::resource::{FaultModel, Spec, TlsMode};

use super::tls::LocalTls;
use crate::CliError;
use crate::local::directory::{ServiceDir, WEB_SETTINGS};
use crate::local::ports::Ports;

/// The size of a log segment. It is small because all replicas share one disk.
const SEGMENT_BYTES: u64 = 16 << 20;

/// Returns the flags of the replica with this index.
pub fn for_replica(
    spec: &Spec,
    directory: &ServiceDir,
    ports: Ports,
    index: usize,
    tls: Option<&LocalTls>,
) -> Result<Vec<String>, CliError> {
    let peers: Vec<String> = (0..ports.replicas).map(|peer| ports.peer(peer).to_string()).collect();
    let mut flags = vec![
        format!("--data-dir={}", directory.data(index).display()),
        format!("--client-listen={}", ports.client(index)),
        format!("--peer-listen={}", ports.peer(index)),
        format!("--metrics-listen={}", ports.metrics(index)),
        format!("--peers={}", peers.join(",")),
        format!("--admin-token-file={}", directory.token_file().display()),
        format!("--segment-bytes={SEGMENT_BYTES}"),
        "--shutdown-delay-ms=0".to_owned(),
        format!("--parent-pid={}", std::process::id()),
    ];
    if spec.state_machine.wasm.is_some() {
        // `guest_log` reads the state machine's lines from the log.
        flags.push("--log-format=json".to_owned());
        let code_directory = directory.code().map_err(CliError::Failed)?;
        flags.push(format!("--shared-code-dir={}", code_directory.display()));
    }

    let options = ReplicaOptions::of(spec).map_err(CliError::Usage)?;
    flags.extend(options.common().map(ReplicaOption::flag));
    // In the Byzantine model, only a gateway serves the web port.
    if spec.fault_model != FaultModel::Byzantine
        && let Some(address) = ports.web(index)
    {
        let settings_file = directory.path().join(WEB_SETTINGS);
        let web_options = ReplicaOptions::web(address, settings_file.display());
        flags.extend(web_options.iter().map(ReplicaOption::flag));
    }
    if let (Some(tls), Some(settings)) = (tls, &spec.tls) {
        let clients_required = settings.clients == TlsMode::Required;
        let peers_required = settings.peers == TlsMode::Required;
        let tls_options = options.tls(tls.replica_directory.display(), clients_required, peers_required);
        flags.extend(tls_options.iter().map(ReplicaOption::flag));
    }
    Ok(flags)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use clap::{Arg, Args, Command};
    use lockstep_api::resource;

    use super::*;

    const EXAMPLE: &str = include_str!("../../../../../examples/kv.yaml");

    fn replica_argument(flag: &str) -> Arg {
        let name = flag.trim_start_matches('-').split('=').next();
        let command = lockstep_replica::Args::augment_args(Command::new("replica"));
        command.get_arguments().find(|argument| argument.get_long() == name).expect(flag).clone()
    }

    /// A replica ignores an unknown variable, so a wrong name would work here and have no effect in a pod.
    #[test]
    fn each_variable_is_the_one_that_the_replica_reads_for_the_flag() {
        let fields = "
  snapshots: {retainLogBytes: 1Mi}
  consensus: {electionTimeoutMs: 2000}
  clientLimits: {connections: 9, streamsPerConnection: 8, eventStreams: 7, memory: 64Mi}
  tls: {}
  etcd:
    compaction: 1h
    progressInterval: 5s
    maxTxnOps: 500
    tokenTtl: 90s
    clientCertificateOptional: true
    commonNameUsers: true
";
        let spec = resource::parse(&(EXAMPLE.replace("KeyValue", "Etcd") + fields)).expect("valid").spec;
        let options = ReplicaOptions::of(&spec).expect("valid sizes");
        let tls = options.tls("tls", true, true);
        let web = ReplicaOptions::web("127.0.0.1:1", "web.json");
        for option in options.common().chain(&tls).chain(&web) {
            let flag = option.flag();
            let (variable, _) = option.variable();
            let argument = replica_argument(&flag);
            assert_eq!(argument.get_env(), Some(OsStr::new(&variable)), "{flag}");
            assert_eq!(argument.get_action().takes_values(), flag.contains('='), "{flag}");
        }
    }

    #[test]
    fn retain_bytes_is_omitted_at_the_default_of_the_replica() {
        let argument = replica_argument("--retain-bytes");
        let default = argument.get_default_values()[0].to_str().expect("a number");
        let yaml = format!("{EXAMPLE}\n  snapshots: {{retainLogBytes: {default}}}\n");
        let spec = resource::parse(&yaml).expect("valid").spec;
        assert!(ReplicaOptions::of(&spec).expect("valid sizes").flags.is_empty());
    }
}
