//! Tests for the translation of a spec into the options of a replica. A change of their order would restart all pods.

use lockstep_api::replica_options::{ReplicaOption, ReplicaOptions};
use lockstep_api::resource::{self, FaultModel, Spec};

const EXAMPLE: &str = include_str!("../../../../examples/kv.yaml");

fn spec(fields: &[&str]) -> Spec {
    let yaml = format!("{}\n  {}\n", EXAMPLE.replace("KeyValue", "Etcd"), fields.join("\n  "));
    resource::parse(&yaml).expect("a valid resource").spec
}

fn options(fields: &[&str]) -> ReplicaOptions {
    ReplicaOptions::of(&spec(fields)).expect("valid sizes")
}

fn flags<'a>(options: impl IntoIterator<Item = &'a ReplicaOption>) -> Vec<String> {
    options.into_iter().map(ReplicaOption::flag).collect()
}

fn variables(options: &[ReplicaOption]) -> Vec<String> {
    options.iter().map(ReplicaOption::variable).map(|(name, value)| format!("{name}={value}")).collect()
}

#[test]
fn unset_fields_and_defaults_add_no_option() {
    assert_eq!(flags(options(&[]).common()), ["--log-level=info"]);
    let defaults = [
        "clientLimits: {}",
        "consensus: {preferredLeaderZone: a}",
        "snapshots: {retainLogBytes: 256Mi}",
        "tls: {}",
        "etcd: {clientCertificateOptional: false, commonNameUsers: false}",
    ];
    assert_eq!(options(&defaults), options(&[]));
}

#[test]
fn fields_become_options_in_a_fixed_order() {
    let options = options(&[
        "logLevel: debug",
        "snapshots: {retainLogBytes: 1Mi}",
        "clientLimits: {connections: 9, streamsPerConnection: 8, eventStreams: 7, memory: 64Mi}",
        "etcd: {compaction: 1h, progressInterval: 5s, maxTxnOps: 500, tokenTtl: 90s}",
        "consensus: {electionTimeoutMs: 2000}",
    ]);
    assert_eq!(flags(options.common().take(3)), ["--log-level=debug", "--retain-bytes=1048576", "--election-ms=2000"]);
    assert_eq!(flags(&options.flags), ["--retain-bytes=1048576"]);
    assert_eq!(
        variables(&options.variables),
        [
            "LOCKSTEP_ELECTION_MS=2000",
            "LOCKSTEP_ETCD_COMPACTION=1h",
            "LOCKSTEP_ETCD_PROGRESS_INTERVAL=5s",
            "LOCKSTEP_ETCD_MAX_TXN_OPS=500",
            "LOCKSTEP_ETCD_TOKEN_TTL=90s",
            "LOCKSTEP_MAX_CONNECTIONS=9",
            "LOCKSTEP_MAX_STREAMS=8",
            "LOCKSTEP_MAX_WATCHERS=7",
            "LOCKSTEP_CLIENT_MEMORY_BYTES=67108864",
        ]
    );
}

#[test]
fn switches_that_need_certificates_come_only_with_them() {
    let options = options(&["tls: {}", "etcd: {clientCertificateOptional: true, commonNameUsers: true}"]);
    assert_eq!(flags(options.common()), ["--log-level=info"]);
    let tls = options.tls("/tls", false, true);
    assert_eq!(flags(&tls[3..]), ["--etcd-client-certificate-optional", "--etcd-common-name-users"]);
    assert_eq!(
        variables(&tls),
        [
            "LOCKSTEP_TLS_DIR=/tls",
            "LOCKSTEP_TLS_CLIENTS=optional",
            "LOCKSTEP_TLS_PEERS=required",
            "LOCKSTEP_ETCD_CLIENT_CERTIFICATE_OPTIONAL=true",
            "LOCKSTEP_ETCD_COMMON_NAME_USERS=true",
        ]
    );
}

#[test]
fn byzantine_replica_gets_its_model_and_no_mode_for_peers() {
    let mut spec = spec(&["snapshots: {retainLogBytes: 1Mi}"]);
    spec.fault_model = FaultModel::Byzantine;
    let options = ReplicaOptions::of(&spec).expect("valid sizes");
    assert_eq!(flags(&options.flags), ["--retain-bytes=1048576", "--fault-model=byzantine"]);
    assert_eq!(flags(&options.tls("/tls", true, false)), ["--tls-dir=/tls", "--tls-clients=required"]);
}

#[test]
fn web_port_has_an_address_and_a_file() {
    let web = ReplicaOptions::web("0.0.0.0:7403", "/web.json");
    assert_eq!(variables(&web), ["LOCKSTEP_WEB_LISTEN=0.0.0.0:7403", "LOCKSTEP_WEB_CONFIG=/web.json"]);
}
