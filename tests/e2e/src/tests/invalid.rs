//! The API server rejects invalid resources with a message that says how to fix them.

use lockstep_api::rules::{self, destination, web};

use crate::scope::Scope;
use crate::service::{Service, manifest};
use crate::{Result, ensure};

pub async fn run(scope: &Scope) -> Result {
    let kv = || manifest("kv", 3, "");
    let with = |from: &str, to: &str| {
        let manifest = kv();
        assert!(manifest.contains(from), "the manifest has no {from:?}");
        manifest.replace(from, to)
    };
    let wasm = |more: &str| with("builtin: KeyValue", &format!("wasm: {{sha256: {}, {more}}}", "a".repeat(64)));
    let sending = |more: &str| wasm(&format!("destinations: [{{name: a, url: 'http://a', {more}}}]"));
    let etcd = |settings: &str| manifest("kv", 3, &format!("  etcd: {{{settings}}}")).replace("KeyValue", "Etcd");
    let serving = |settings: &str| format!("{}  web: {{{settings}}}", wasm(""));
    let issuers = |entry: &str, count: usize| serving(&format!("issuers: [{}]", vec![entry; count].join(", ")));
    let long = "n".repeat(rules::NAME_MAX + 1);
    for (what, manifest, rule) in [
        ("an even number of replicas", with("replicas: 3", "replicas: 4"), rules::REPLICAS_ODD.1),
        ("three Byzantine replicas", with("Crash", "Byzantine"), rules::REPLICAS_BYZANTINE.1),
        ("an unknown machine", with("KeyValue", "Blockchain"), rules::MACHINE_KNOWN.1),
        ("no machine", with("builtin: KeyValue", ""), rules::MACHINE_CHOSEN.1),
        ("two machines", wasm("").replace("wasm:", "builtin: KeyValue, wasm:"), rules::MACHINE_SINGLE.1),
        (
            "etcd's API in the Byzantine model",
            manifest("kv", 4, "").replace("Crash", "Byzantine").replace("KeyValue", "Etcd"),
            rules::ETCD_CRASH_ONLY.1,
        ),
        ("etcd settings for another machine", manifest("kv", 3, "  etcd: {compaction: 1h}"), rules::ETCD_SETTINGS.1),
        (
            "an election timeout in seconds",
            manifest("kv", 3, "  consensus: {electionTimeoutMs: 2}"),
            rules::ELECTION_TIMEOUT.1,
        ),
        (
            "a leader zone in the Byzantine model",
            manifest("kv", 4, "  consensus: {preferredLeaderZone: a}").replace("Crash", "Byzantine"),
            rules::LEADER_ZONE_CRASH_ONLY.1,
        ),
        ("a retention in days", manifest("kv", 3, "  retention: {events: 7d}"), rules::EVENT_RETENTION.1),
        ("no connections", manifest("kv", 3, "  clientLimits: {connections: 0}"), rules::CLIENT_CONNECTIONS.1),
        ("too little client memory", manifest("kv", 3, "  clientLimits: {memory: 1Mi}"), rules::CLIENT_MEMORY.1),
        ("an invalid compaction", etcd("compaction: 1d"), rules::ETCD_COMPACTION.1),
        ("a progress interval that is too short", etcd("progressInterval: 99ms"), rules::ETCD_PROGRESS_INTERVAL.1),
        ("too many operations", etcd("maxTxnOps: 16385"), rules::ETCD_MAX_TXN_OPS.1),
        ("a token's lifetime without a unit", etcd("tokenTtl: '300'"), rules::ETCD_TOKEN_TTL.1),
        ("common names without TLS", etcd("commonNameUsers: true"), rules::ETCD_CERTIFICATES.1),
        ("a short hash", with("builtin: KeyValue", "wasm: {sha256: abc}"), rules::WASM_SHA256.1),
        ("two sources", wasm("configMap: {name: a, key: b}, oci: {reference: localhost/a}"), rules::WASM_ONE_SOURCE.1),
        ("no registry", wasm("oci: {reference: team/bank}"), rules::OCI_REFERENCE.1),
        ("too few steps", wasm("limits: {steps: 1}"), rules::WASM_STEPS.1),
        ("too much memory", wasm("limits: {memory: 2Gi}"), rules::WASM_MEMORY.1),
        ("a password in a URL", sending("").replace("//a", "//user:secret@a"), destination::URL.1),
        ("a slash in a destination's name", sending("").replace("name: a", "name: a/b"), destination::NAME.1),
        ("a destination twice", sending("}, {name: a, url: 'http://b'"), destination::UNIQUE.1),
        ("a certificate without TLS", sending("tlsSecret: a"), destination::TLS.1),
        ("a timeout that is too long", sending("timeout: 2h"), destination::TIMEOUT.1),
        ("a first delay above the longest", sending("retry: {initialDelay: 6m}"), destination::DELAYS_ORDERED.1),
        ("a web port for a built-in machine", manifest("kv", 3, "  web: {}"), web::WASM_ONLY.1),
        ("an origin with a path", serving("origins: ['https://a/b']"), web::ORIGINS.1),
        ("an issuer without TLS", issuers("{url: 'http://a', audiences: [a]}", 1), web::ISSUER_URL.1),
        ("an issuer twice", issuers("{kubernetes: true, audiences: [a]}", 2), web::ISSUERS_UNIQUE.1),
        ("a bundle alone", manifest("kv", 3, "  tls: {trustBundle: {name: a, key: b}}"), rules::TRUST_BUNDLE.1),
        (
            "a bucket without credentials",
            manifest("kv", 3, "  backup: {store: {s3: {bucket: b}}}"),
            rules::backup::CREDENTIALS.1,
        ),
        ("a name that is too long", manifest(&long, 3, ""), rules::NAME_LENGTH.1),
        ("a name that is not a DNS label", manifest("a.b", 3, ""), rules::NAME_DNS.1),
        ("an invalid size", with("100Mi", "lots"), rules::SIZE_QUANTITY.1),
        ("an invalid service id", manifest("kv", 3, "  serviceId: abc"), rules::SERVICE_ID.1),
        ("a label of the selector", manifest("kv", 3, "  labels: {app.kubernetes.io/name: shop}"), rules::LABELS.1),
        ("a reserved label", manifest("kv", 3, "  pod: {labels: {lockstep.dev/team: blue}}"), rules::POD_LABELS.1),
        (
            "a snapshot interval that is too small",
            manifest("kv", 3, "  snapshots: {everyBytes: 1Ki}"),
            rules::EVERY_BYTES_QUANTITY.1,
        ),
        (
            "an invalid log retention",
            manifest("kv", 3, "  snapshots: {retainLogBytes: all}"),
            rules::RETAIN_LOG_BYTES_QUANTITY.1,
        ),
        ("a negative size", with("100Mi", "-1"), rules::SIZE_QUANTITY.1),
        ("a limit that is a list", manifest("kv", 3, "  pod: {resources: {limits: {cpu: [1]}}}"), "limits.cpu"),
        ("an unknown fault model", with("Crash", "Lazy"), "supported values: \"Crash\""),
        ("an unknown field", manifest("kv", 3, "  replica: 3"), "unknown field \"spec.replica\""),
    ] {
        refused(scope, what, &manifest, rule).await?;
    }

    // The rules on immutable fields apply only to updates. A stopped service cannot fail to get its volumes, which
    // would lift the rules on storage.
    Service::apply(scope, "kv", 0, "").await?;
    for (what, manifest, rule) in [
        ("an even number of replicas", with("replicas: 3", "replicas: 4"), rules::REPLICAS_ODD.1),
        ("smaller storage", with("100Mi", "50Mi"), rules::SIZE_GROWS.1),
        ("smaller storage in bytes", with("100Mi", "104857599"), rules::SIZE_GROWS.1),
        ("another storage class", with("100Mi", "100Mi, storageClassName: other"), rules::STORAGE_CLASS_FIXED.1),
        ("an even number later", with("replicas: 3", "replicas: 2"), rules::REPLICAS_ODD.1),
        ("another fault model", with("Crash", "Byzantine"), rules::FAULT_MODEL_FIXED.1),
        ("other snapshots", manifest("kv", 3, "  snapshots: {everyBytes: 1Mi}"), rules::EVERY_BYTES_FIXED.1),
        ("code in place of a built-in machine", wasm(""), rules::MACHINE_FIXED.1),
        ("another machine", with("KeyValue", "Other"), rules::MACHINE_FIXED.1),
    ] {
        refused(scope, what, &manifest, rule).await?;
    }
    let numbers = "  snapshots: {everyBytes: 67108864, retainLogBytes: 0}\n  pod: {resources: {limits: {cpu: 0.5}}}";
    let output = scope.try_apply(&manifest("kv", 3, numbers).replace("100Mi", "104857600")).await?;
    ensure!(output.ok, "quantities that are numbers are refused: {}", output.err.trim());
    let scaled = ["--namespace", &scope.namespace, "scale", "replicatedservice/kv", "--replicas", "4"];
    let output = scope.cluster.try_kubectl(&scaled, None).await?;
    ensure!(
        !output.ok && output.err.contains(rules::REPLICAS_ODD.1),
        "kubectl scale to 4 says {:?}",
        output.out + &output.err
    );
    Ok(())
}

async fn refused(scope: &Scope, what: &str, manifest: &str, text: &str) -> Result {
    let output = scope.try_apply(manifest).await?;
    ensure!(!output.ok, "{what} is accepted: {}", output.out.trim());
    ensure!(output.err.contains(text), "{what} is refused without {text:?}: {}", output.err.trim());
    Ok(())
}
