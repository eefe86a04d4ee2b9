//! The validation rules of a `ReplicatedService`.
//!
//! The CRD, [`validate`](crate::validate()), the reference page and the tests all take the rules from here. Each
//! message states the problem and the remedy. Expressions and messages must not contain line breaks, which the API
//! server rejects.
//!
//! Some CRD fields use CEL rules in place of enums. A rule's message can say how to fix the value.

pub mod backup;
pub mod destination;
pub mod site;
pub mod web;

/// A CEL expression that must hold, and the message shown when it does not.
pub type Rule = (&'static str, &'static str);

// A size is a string or an integer. `x == string(x)` tells them apart, because the evaluator in `validate` lacks
// `type`. The shorter `quantity(string(x))` would exceed the API server's cost limit.

/// Expands to the condition that a field is a size.
macro_rules! is_size {
    ($field:literal) => {
        concat!("(", $field, " != string(", $field, ") || isQuantity(", $field, "))")
    };
}

/// Expands to the quantity of a field that is a size.
macro_rules! size {
    ($field:literal) => {
        concat!("(", $field, " == string(", $field, ") ? quantity(", $field, ") : quantity('0').add(", $field, "))")
    };
}

/// Expands to the rule that `self` is a size in an inclusive range.
macro_rules! size_between {
    ($min:literal, $max:literal) => {
        concat!(
            is_size!("self"),
            concat!(" && !", size!("self"), ".isLessThan(quantity('", $min, "'))"),
            concat!(" && !", size!("self"), ".isGreaterThan(quantity('", $max, "'))"),
        )
    };
}

/// The maximum length of a name. The StatefulSet's `controller-revision-hash` label adds eleven characters to the name
/// and is limited to 63.
pub const NAME_MAX: usize = 50;

/// Limits the length of `metadata.name`.
pub const NAME_LENGTH: Rule = (
    "self.metadata.name.size() <= 50",
    "metadata.name is too long for the DNS names and labels of the replicas: use at most 50 characters",
);
/// Requires `metadata.name` to be a DNS label.
pub const NAME_DNS: Rule = (
    "self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')",
    "metadata.name must be a DNS label: use lower-case letters, digits and '-', start with a letter, \
     end with a letter or digit",
);
/// Makes `status.genesis` write-once. A second genesis could split the replicas into two services; see counterexample
/// "unrecorded-genesis".
pub const GENESIS_ONCE: Rule = (
    "!has(oldSelf.status) || !has(oldSelf.status.genesis) || \
     (has(self.status) && has(self.status.genesis) && self.status.genesis == oldSelf.status.genesis)",
    "status.genesis is immutable once recorded: create another resource to start a new service",
);

/// Requires `spec.replicas` to be odd and at most 7, or 0, in the crash model. The rule applies to the whole object
/// because it reads `spec.faultModel`. The operators check the sum of several sites.
pub const REPLICAS_ODD: Rule = (
    "self.spec.faultModel != 'Crash' || has(self.spec.site) || self.spec.replicas in [0, 1, 3, 5, 7]",
    "replicas must be 1, 3, 5 or 7: an even number tolerates no more failures than the odd number below it; \
     0 stops the service",
);
/// Requires `spec.replicas` to be 3f+1 and at most 10, or 0, in the Byzantine model.
pub const REPLICAS_BYZANTINE: Rule = (
    "self.spec.faultModel != 'Byzantine' || has(self.spec.site) || self.spec.replicas in [0, 4, 7, 10]",
    "replicas must be 4, 7 or 10 with faultModel Byzantine: it takes 3f+1 replicas to tolerate f faulty ones; \
     0 stops the service",
);

/// Returns a rule on the whole object whose message refers to `spec.replicas`.
pub(crate) fn on_replicas(rule: Rule) -> kube::core::Rule {
    on_field(rule, ".spec.replicas")
}

/// Returns a rule on the whole object whose message refers to the field at `path`.
pub(crate) fn on_field(rule: Rule, path: &str) -> kube::core::Rule {
    kube::core::Rule::from(rule).field_path(path)
}

/// Makes `spec.faultModel` immutable.
pub const FAULT_MODEL_FIXED: Rule =
    ("self == oldSelf", "faultModel cannot change: it is part of the genesis; create a new service");
/// Requires `spec.stateMachine.builtin` to name a built-in machine, or to have its default.
pub const MACHINE_KNOWN: Rule = (
    "self in ['KeyValue', 'KeyValueWithFaults', 'Wasm', 'Etcd']",
    "unknown state machine: set spec.stateMachine.builtin to KeyValue or Etcd",
);
/// Makes the kind of `spec.stateMachine` immutable.
pub const MACHINE_FIXED: Rule =
    ("self.builtin == oldSelf.builtin", "stateMachine cannot change: it is part of the genesis; create a new service");
/// Requires `spec.stateMachine.wasm` unless a built-in machine is named.
pub const MACHINE_CHOSEN: Rule = (
    "self.builtin != 'Wasm' || has(self.wasm)",
    "stateMachine names no machine: set builtin to KeyValue or Etcd, or set wasm.sha256 to the hash of your code",
);
/// Forbids `spec.stateMachine.wasm` beside a built-in machine.
pub const MACHINE_SINGLE: Rule =
    ("self.builtin == 'Wasm' || !has(self.wasm)", "stateMachine names two machines: remove either builtin or wasm");
/// Requires `spec.consensus.electionTimeoutMs` to cover four heartbeats, and to end before a request's default timeout.
pub const ELECTION_TIMEOUT: Rule =
    ("self >= 200 && self <= 8000", "electionTimeoutMs must be between 200 and 8000 milliseconds; the default is 500");
/// Requires `spec.consensus.preferredLeaderZone` to be the value of a label.
pub const LEADER_ZONE: Rule = (
    "self.matches('^[a-zA-Z0-9]([-._a-zA-Z0-9]*[a-zA-Z0-9])?$')",
    "preferredLeaderZone must be a value of the node label topology.kubernetes.io/zone, such as eu-west-1a; omit it \
     to let any voter lead",
);
/// Forbids `spec.consensus.preferredLeaderZone` in the Byzantine model.
pub const LEADER_ZONE_CRASH_ONLY: Rule = (
    "self.spec.faultModel != 'Byzantine' || !has(self.spec.consensus) || !has(self.spec.consensus.preferredLeaderZone)",
    "preferredLeaderZone needs faultModel Crash: the voters of a Byzantine service lead in a fixed order; remove it",
);
/// Limits the range of `spec.upgrade.canaryReplicas`.
pub const CANARY_REPLICAS: Rule =
    ("self >= 0 && self <= 10", "canaryReplicas must be from 0 to 10; omit it to replace all pods");
/// Lists the releases for `spec.upgrade.compatibleWith`. A pattern would let a typo hold nothing.
pub const COMPATIBLE_WITH: Rule =
    ("self in ['0.1.3', '0.1.4']", "compatibleWith must be 0.1.3 or 0.1.4; omit it to let the feature level rise");
/// Limits the range of `spec.clientLimits.connections`.
pub const CLIENT_CONNECTIONS: Rule =
    ("self >= 1 && self <= 1000000", "connections must be from 1 to 1000000; omit it for the automatic limit");
/// Limits the range of `spec.clientLimits.streamsPerConnection`.
pub const CLIENT_STREAMS: Rule =
    ("self >= 1 && self <= 1000000", "streamsPerConnection must be from 1 to 1000000; omit it for the automatic limit");
/// Limits the range of `spec.clientLimits.eventStreams`.
pub const CLIENT_EVENT_STREAMS: Rule =
    ("self >= 1 && self <= 65535", "eventStreams must be from 1 to 65535; omit it for the automatic limit");
/// Limits the range of `spec.clientLimits.memory`.
pub const CLIENT_MEMORY: Rule = (
    size_between!("64Mi", "1Pi"),
    "memory must be a quantity from 64Mi to 1Pi; omit it for a third of the pod's memory limit",
);
/// Forbids the machine Etcd in the Byzantine model.
pub const ETCD_CRASH_ONLY: Rule = (
    "self.spec.stateMachine.builtin != 'Etcd' || self.spec.faultModel != 'Byzantine'",
    "the machine Etcd needs faultModel Crash: etcd clients cannot verify receipts, so a single faulty replica could \
     deceive them; use Crash, or the machine KeyValue",
);
/// Allows `spec.etcd` only with the machine Etcd.
pub const ETCD_SETTINGS: Rule = (
    "!has(self.spec.etcd) || self.spec.stateMachine.builtin == 'Etcd'",
    "spec.etcd applies only to the machine Etcd: remove it, or create a service with stateMachine.builtin Etcd",
);
/// Checks the format of `spec.etcd.compaction`.
pub const ETCD_COMPACTION: Rule = (
    "self.matches('^([1-9][0-9]{0,8}|[1-9][0-9]{0,5}[smh])$')",
    "compaction must be a number of revisions from 1 to 999999999, or a whole number of seconds, minutes or hours, \
     such as 90s, 30m or 1h; omit it to disable automatic compaction",
);
/// Requires `spec.etcd.progressInterval` to be a duration with one unit, and at least 100 ms.
pub const ETCD_PROGRESS_INTERVAL: Rule = (
    "self.matches('^([1-9][0-9]{2,5}ms|[1-9][0-9]{0,5}[smh])$')",
    "progressInterval must be a whole number with the unit ms, s, m or h, and at least 100ms; the default is 10m",
);
/// Limits the range of `spec.etcd.maxTxnOps`.
pub const ETCD_MAX_TXN_OPS: Rule =
    ("self >= 1 && self <= 16384", "maxTxnOps must be from 1 to 16384; the default is 128");
/// Requires `spec.etcd.tokenTtl` to be a duration with one unit.
pub const ETCD_TOKEN_TTL: Rule = (
    "self.matches('^[1-9][0-9]{0,5}[smh]$')",
    "tokenTtl must be a whole number of seconds, minutes or hours, such as 90s or 1h; the default is 5m",
);
/// Allows the settings for the certificates of etcd's clients only with `spec.tls`.
pub const ETCD_CERTIFICATES: Rule = (
    "has(self.spec.tls) || !has(self.spec.etcd) || \
     ((!has(self.spec.etcd.clientCertificateOptional) || !self.spec.etcd.clientCertificateOptional) && \
     (!has(self.spec.etcd.commonNameUsers) || !self.spec.etcd.commonNameUsers))",
    "clientCertificateOptional and commonNameUsers need spec.tls: set it, or remove them",
);
/// Checks the format of `spec.stateMachine.wasm.sha256`.
pub const WASM_SHA256: Rule = (
    "self.matches('^[0-9a-f]{64}$')",
    "sha256 must be 64 lower-case hexadecimal digits without a prefix: run sha256sum on the uncompressed .wasm file",
);
/// Allows at most one source in `spec.stateMachine.wasm`.
pub const WASM_ONE_SOURCE: Rule =
    ("!has(self.configMap) || !has(self.oci)", "the code can have only one source: remove either configMap or oci");
/// Limits the range of `spec.stateMachine.wasm.limits.steps`.
pub const WASM_STEPS: Rule =
    ("self >= 1000 && self <= 250000000", "steps must be from 1000 to 250000000; the default is 10000000");
/// Limits the range of `spec.stateMachine.wasm.limits.memory`.
pub const WASM_MEMORY: Rule =
    (size_between!("1Mi", "1Gi"), "memory must be a quantity from 1Mi to 1Gi; the default is 64Mi");
/// Checks the name of a ConfigMap or a Secret.
pub const OBJECT_NAME: Rule = (
    "self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')",
    "the name must be that of an object in this namespace: use lower-case letters, digits, '-' and '.'",
);
/// Checks the key of a ConfigMap.
pub const CONFIG_MAP_KEY: Rule = (
    "self.matches('^[-._a-zA-Z0-9]+$')",
    "key must be a key of the ConfigMap, such as bank.wasm: use letters, digits, '-', '_' and '.'",
);
/// Checks the format of `spec.stateMachine.wasm.oci.reference`. A registry is required, so that a mistake does not
/// send the request to Docker Hub.
pub const OCI_REFERENCE: Rule = (
    "self.matches('^(localhost|[a-zA-Z0-9-]+([.][a-zA-Z0-9-]+)+|[a-zA-Z0-9.-]+:[0-9]+)(/[a-z0-9][-._a-z0-9]*)+\
     (:[a-zA-Z0-9_][-.a-zA-Z0-9_]*)?(@sha256:[0-9a-f]{64})?$')",
    "reference must be REGISTRY/REPOSITORY:TAG or REGISTRY/REPOSITORY@sha256:DIGEST without a scheme, such as \
     registry.example.com/team/bank:v2",
);
/// Requires `spec.storage.size` to be a positive quantity.
pub const SIZE_QUANTITY: Rule = (
    concat!(is_size!("self"), " && ", size!("self"), ".isGreaterThan(quantity('0'))"),
    "size must be a positive quantity, such as 1Gi or 500Mi",
);
/// Keeps `spec.storage.size` from shrinking below what a volume already has. The rule applies to the whole object
/// because it reads `status.volumeSize`.
pub const SIZE_GROWS: Rule = (
    concat!(
        concat!("!", is_size!("self.spec.storage.size"), " || !", is_size!("oldSelf.spec.storage.size"), " || "),
        concat!("!", size!("self.spec.storage.size"), ".isLessThan(", size!("oldSelf.spec.storage.size"), ") || "),
        "(has(self.status) && has(self.status.unprovisioned) && self.status.unprovisioned) || ",
        "(has(self.status) && has(self.status.volumeSize) && isQuantity(self.status.volumeSize) && ",
        concat!("!", size!("self.spec.storage.size"), ".isLessThan(quantity(self.status.volumeSize)))"),
    ),
    "spec.storage.size cannot shrink: set it to at least its previous value, or to status.volumeSize",
);
/// Keeps `spec.storage.storageClassName` from naming another class than the volumes have, unless no volume could be
/// provisioned. The rule applies to the whole object because it reads the status.
pub const STORAGE_CLASS_FIXED: Rule = (
    "!has(self.spec.storage.storageClassName) || (has(oldSelf.spec.storage.storageClassName) && \
     self.spec.storage.storageClassName == oldSelf.spec.storage.storageClassName) || \
     (has(self.status) && ((has(self.status.unprovisioned) && self.status.unprovisioned) || \
     (has(self.status.storageClassName) && self.spec.storage.storageClassName == self.status.storageClassName)))",
    "storageClassName cannot change: existing volumes cannot be moved; set it to status.storageClassName, or restore \
     a backup into a new service",
);

/// Returns [`STORAGE_CLASS_FIXED`] with the path that its message refers to.
pub(crate) fn storage_class_fixed() -> kube::core::Rule {
    kube::core::Rule::from(STORAGE_CLASS_FIXED).field_path(".spec.storage")
}

/// Limits the range of `spec.snapshots.everyBytes`.
pub const EVERY_BYTES_QUANTITY: Rule =
    (size_between!("4Ki", "1Ti"), "everyBytes must be a quantity from 4Ki to 1Ti; the default is 64Mi");
/// Makes the value of `spec.snapshots.everyBytes` immutable.
pub const EVERY_BYTES_FIXED: Rule = (
    concat!(
        concat!("!", is_size!("self"), " || !", is_size!("oldSelf"), " || "),
        concat!(size!("self"), ".compareTo(", size!("oldSelf"), ") == 0"),
    ),
    "everyBytes cannot change: it is part of the genesis, so that all replicas take snapshots at the same blocks; \
     revert it or create a new service",
);
/// Limits the range of `spec.snapshots.retainLogBytes`.
pub const RETAIN_LOG_BYTES_QUANTITY: Rule =
    (size_between!("0", "1Pi"), "retainLogBytes must be a quantity from 0 to 1Pi; the default is 256Mi");
/// Limits the range of `spec.quota`.
pub const QUOTA_QUANTITY: Rule =
    (size_between!("1Mi", "1Pi"), "quota must be a quantity from 1Mi to 1Pi; omit it for the automatic quota");
/// Limits the range of `spec.retention.idempotencyKeys`.
pub const KEY_RETENTION: Rule = (
    "self.matches('^[1-9][0-9]{0,5}[smh]$') && duration(self) >= duration('2m') && duration(self) <= duration('87600h')",
    "idempotencyKeys must be a whole number of seconds, minutes or hours from 2m to 87600h; the default is 24h",
);
/// Limits the range of `spec.retention.events`.
pub const EVENT_RETENTION: Rule = (
    "self.matches('^[1-9][0-9]{0,5}[smh]$') && duration(self) >= duration('1m') && duration(self) <= duration('87600h')",
    "events must be a whole number of seconds, minutes or hours from 1m to 87600h, such as 168h for a week",
);
/// Requires `spec.storage.replaceAfter` to be a duration with one unit.
pub const REPLACE_AFTER: Rule = (
    "self.matches('^[1-9][0-9]{0,5}[smh]$')",
    "replaceAfter must be a whole number of seconds, minutes or hours, such as 90s, 10m or 2h; omit it to disable it",
);
/// Checks the format of `spec.serviceId`.
pub const SERVICE_ID: Rule = (
    "self.matches('^[0-9a-f]{32}$')",
    "serviceId must be 32 lower-case hexadecimal digits: copy it from the condition that reports the retained volumes, \
     or from status.serviceId",
);
/// Checks the format of `spec.logLevel`. The log filter would take a misspelt level for a module name, and then log
/// nothing else.
pub const LOG_LEVEL: Rule = (
    "self.matches('^((?i:off|error|warn|info|debug|trace)|[A-Za-z0-9_:-]+=(?i:off|error|warn|info|debug|trace))\
     (,((?i:off|error|warn|info|debug|trace)|[A-Za-z0-9_:-]+=(?i:off|error|warn|info|debug|trace)))*$')",
    "logLevel must be error, warn, info, debug, trace or off, or a list such as info,lockstep_replica=debug",
);
/// Expands to the message about the operator's keys in a field of labels.
macro_rules! reserved_labels {
    ($field:literal) => {
        concat!(
            $field,
            " must not use the operator's keys: app.kubernetes.io/name, instance, component and managed-by, and those \
             of lockstep.dev"
        )
    };
}

/// Reserves the operator's keys in `spec.labels`.
pub const LABELS: Rule = (
    "!has(self.labels) || self.labels.all(key, !key.contains('lockstep.dev/') && !(key in ['app.kubernetes.io/name', \
     'app.kubernetes.io/instance', 'app.kubernetes.io/component', 'app.kubernetes.io/managed-by']))",
    reserved_labels!("labels"),
);
/// Reserves the operator's keys in `spec.pod.labels`.
pub const POD_LABELS: Rule = (LABELS.0, reserved_labels!("pod.labels"));
/// Reserves the operator's prefix in `spec.pod.annotations`.
pub const POD_ANNOTATIONS: Rule = (
    "!has(self.annotations) || self.annotations.all(key, !key.contains('lockstep.dev/'))",
    "pod.annotations must not use the reserved prefix lockstep.dev/",
);
/// Limits the range of `spec.pod.securityContext.runAsUser`.
pub const USER_ID: Rule =
    ("self >= 1 && self <= 2147483647", "runAsUser must be from 1 to 2147483647: replicas do not run as root");
/// Limits the range of a group id.
pub const GROUP_ID: Rule = ("self >= 0 && self <= 2147483647", "a group id must be from 0 to 2147483647");
/// Limits the range of `spec.pod.securityContext.supplementalGroups`.
pub const GROUP_IDS: Rule = ("self.all(id, id >= 0 && id <= 2147483647)", "group ids must be from 0 to 2147483647");
/// Checks `spec.pod.securityContext.fsGroupChangePolicy`.
pub const FS_GROUP_POLICY: Rule =
    ("self in ['OnRootMismatch', 'Always']", "fsGroupChangePolicy must be OnRootMismatch or Always");
/// Requires `spec.pod.securityContext.runAsNonRoot` to be true.
pub const NON_ROOT: Rule = ("self == true", "replicas do not run as root: set runAsNonRoot to true, or omit it");
/// Limits the range of `spec.tls.certificateLifetime`.
pub const CERTIFICATE_LIFETIME: Rule = (
    "self.matches('^[1-9][0-9]{0,5}[smh]$') && duration(self) >= duration('1h') && duration(self) <= duration('8760h')",
    "certificateLifetime must be a whole number of seconds, minutes or hours from 1h to 8760h; the default is 2160h",
);
/// Limits the range of `spec.tls.caOverlap`.
pub const CA_OVERLAP: Rule = (
    "self.matches('^[1-9][0-9]{0,5}[smh]$') && duration(self) <= duration('8760h')",
    "caOverlap must be a whole number of seconds, minutes or hours from 1s to 8760h; the default is 1h",
);
/// Requires `spec.tls.caGeneration` to be positive.
pub const CA_GENERATION: Rule = ("self >= 1", "caGeneration must be at least 1; raise it to rotate the CA");
/// Checks the format of `spec.tls.extraHosts`.
pub const EXTRA_HOSTS: Rule = (
    "self.all(host, host.matches('^([*][.])?[-.:a-z0-9]+$'))",
    "extraHosts must be lower-case DNS names or IP addresses, such as kv.example.com, without a scheme or a port",
);
/// Forbids the fields that need the operator's CA beside `spec.tls.secrets`.
pub const TLS_ISSUER: Rule = (
    "!has(self.secrets) || ((!has(self.clientCertificates) || self.clientCertificates.size() == 0) && \
     (!has(self.extraHosts) || self.extraHosts.size() == 0))",
    "the operator issues no certificates if secrets is set: remove clientCertificates and extraHosts, and use your \
     own CA for them",
);
/// Allows `spec.tls.trustBundle` only with the user's own certificates.
pub const TRUST_BUNDLE: Rule = (
    "!has(self.trustBundle) || has(self.secrets)",
    "trustBundle applies only to your own certificates: set secrets too, or remove it",
);
/// Checks the key of a trust bundle. The kubelet reserves names that start with two periods.
pub const BUNDLE_KEY: Rule = (
    "self.matches('^[.]?[-_a-zA-Z0-9][-._a-zA-Z0-9]*$')",
    "key must be a key of the object, such as ca.crt: use letters, digits, '-', '_' and '.'",
);
/// Checks the role of a client certificate.
pub const CLIENT_ROLE: Rule = ("self in ['read', 'write', 'admin']", "role must be read, write or admin");
/// Forbids prefixes for the role admin.
pub const ADMIN_UNLIMITED: Rule = (
    "self.role != 'admin' || !has(self.prefixes) || self.prefixes.size() == 0",
    "the role admin cannot be limited to prefixes: use read or write, or remove them",
);
/// Checks `spec.service.type`.
pub const SERVICE_TYPE: Rule =
    ("self in ['ClusterIP', 'NodePort', 'LoadBalancer']", "type must be ClusterIP, NodePort or LoadBalancer");
/// Limits the range of `spec.service.nodePort`. The API server checks the cluster's own range.
pub const NODE_PORT: Rule = (
    "self >= 1 && self <= 65535",
    "nodePort must be a port in the cluster's range for node ports, usually 30000 to 32767",
);
/// Checks `spec.service.externalTrafficPolicy`.
pub const TRAFFIC_POLICY: Rule = ("self in ['Cluster', 'Local']", "externalTrafficPolicy must be Cluster or Local");
/// Checks `spec.service.ipFamilyPolicy`.
pub const IP_FAMILY_POLICY: Rule = (
    "self in ['SingleStack', 'PreferDualStack', 'RequireDualStack']",
    "ipFamilyPolicy must be SingleStack, PreferDualStack or RequireDualStack",
);
/// Allows the fields of `spec.service` that concern nodes only for a type that uses them.
pub const SERVICE_EXTERNAL: Rule = (
    "(!has(self.nodePort) && !has(self.externalTrafficPolicy)) || (has(self.type) && self.type != 'ClusterIP')",
    "nodePort and externalTrafficPolicy need the type NodePort or LoadBalancer: set it, or remove them",
);
/// Allows the fields of `spec.service` that concern a load balancer only for that type.
pub const SERVICE_BALANCER: Rule = (
    "(!has(self.loadBalancerClass) && !has(self.loadBalancerSourceRanges)) || \
     (has(self.type) && self.type == 'LoadBalancer')",
    "loadBalancerClass and loadBalancerSourceRanges need the type LoadBalancer: set it, or remove them",
);
/// Reserves the operator's keys in `spec.service.labels`.
pub const SERVICE_LABELS: Rule = (LABELS.0, reserved_labels!("service.labels"));
/// Reserves the operator's prefix in `spec.service.annotations`.
pub const SERVICE_ANNOTATIONS: Rule =
    (POD_ANNOTATIONS.0, "service.annotations must not use the reserved prefix lockstep.dev/");
