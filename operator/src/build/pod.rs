//! The pod template of the replicas.
//!
//! The pod satisfies the *restricted* Pod Security Standard. A resource can set only the fields in [`PodOptions`],
//! and the ids of its user and groups.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Capabilities, Container, ContainerPort, EnvVar, EnvVarSource, GRPCAction, ObjectFieldSelector, PodSecurityContext,
    PodSpec, PodTemplateSpec, Probe, ResourceRequirements, SeccompProfile, SecretVolumeSource, SecurityContext,
    TopologySpreadConstraint, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lockstep_api::replica_options::ReplicaOption;
use lockstep_api::spec::PodOptions;

use super::metadata::label_selector;
use super::{site, web};
use crate::model::object::{REPLICA_CONTAINER, labels, with_user_labels};
use crate::model::validate::{CLAIM, Service};

/// The port for clients, admin calls and probes.
pub const CLIENT_PORT: i32 = 7400;
/// The port for traffic between replicas.
pub const PEER_PORT: i32 = 7401;
/// The port for metrics.
pub const METRICS_PORT: i32 = 7402;
/// The key of the admin token in its Secret, which is also the name of the mounted file.
pub const TOKEN_KEY: &str = "token";

/// The user and group ID in the image. `fsGroup` gives this group access to the volume.
const USER: i64 = 65532;
const DATA: &str = "/data";
const ADMIN: &str = "/etc/lockstep/admin";

/// Builds the pod template.
///
/// The template does not depend on the ordinal, because a replica's identity is stored in its data directory. It does
/// not depend on the number of replicas either, so scaling restarts no pod.
pub fn template(service: &Service) -> PodTemplateSpec {
    let PodOptions {
        resources,
        node_selector,
        tolerations,
        affinity,
        topology_spread_constraints,
        priority_class_name,
        image_pull_secrets,
        labels: own_labels,
        annotations,
    } = service.pod.clone();
    let mut all_labels = with_user_labels(service, own_labels.unwrap_or_default());
    all_labels.extend(labels(service));
    let resources = resources.map_or_else(|| default_resources(service), Into::into);
    // The token's file belongs to root and to fsGroup. Without that group, the replica counts as "others".
    let has_group = service.security.as_ref().is_none_or(|security| security.fs_group.is_some());
    let mut template = PodTemplateSpec {
        metadata: Some(ObjectMeta { labels: Some(all_labels), annotations, ..Default::default() }),
        spec: Some(PodSpec {
            service_account_name: Some(service.name.clone()),
            automount_service_account_token: Some(false),
            enable_service_links: Some(false),
            termination_grace_period_seconds: Some(30),
            security_context: Some(security_context(service)),
            containers: vec![container(service, resources)],
            volumes: Some(vec![Volume {
                name: "admin".to_owned(),
                secret: Some(SecretVolumeSource {
                    secret_name: Some(service.token_name()),
                    default_mode: Some(if has_group { 0o440 } else { 0o444 }),
                    ..Default::default()
                }),
                ..Default::default()
            }]),
            topology_spread_constraints: Some(spread(service, topology_spread_constraints)),
            node_selector,
            tolerations,
            affinity,
            priority_class_name,
            image_pull_secrets,
            ..Default::default()
        }),
    };
    if service.has_web_port()
        && let Some(pod) = &mut template.spec
    {
        web::add_to(pod, service);
    }
    template
}

fn security_context(service: &Service) -> PodSecurityContext {
    let restricted = PodSecurityContext {
        run_as_non_root: Some(true),
        fs_group_change_policy: Some("OnRootMismatch".to_owned()),
        seccomp_profile: Some(seccomp()),
        ..Default::default()
    };
    match service.security.clone() {
        None => {
            PodSecurityContext { run_as_user: Some(USER), run_as_group: Some(USER), fs_group: Some(USER), ..restricted }
        }
        Some(chosen) => PodSecurityContext {
            run_as_user: chosen.run_as_user,
            run_as_group: chosen.run_as_group,
            fs_group: chosen.fs_group,
            supplemental_groups: chosen.supplemental_groups,
            fs_group_change_policy: chosen.fs_group_change_policy.or(restricted.fs_group_change_policy.clone()),
            ..restricted
        },
    }
}

fn container(service: &Service, resources: ResourceRequirements) -> Container {
    Container {
        name: REPLICA_CONTAINER.to_owned(),
        image: Some(service.image.clone()),
        image_pull_policy: service.pull_policy.map(|policy| policy.to_string()),
        command: Some(vec!["/bin/lockstep-replica".to_owned()]),
        args: Some(arguments(service)),
        env: Some(variables(service)),
        ports: Some(vec![port("client", CLIENT_PORT), port("peer", PEER_PORT), port("metrics", METRICS_PORT)]),
        resources: Some(resources),
        volume_mounts: Some(vec![
            VolumeMount { name: CLAIM.to_owned(), mount_path: DATA.to_owned(), ..Default::default() },
            VolumeMount {
                name: "admin".to_owned(),
                mount_path: ADMIN.to_owned(),
                read_only: Some(true),
                ..Default::default()
            },
        ]),
        // The process gets five minutes to open its ports. It is live while it then loads its data.
        startup_probe: Some(probe("lockstep.live", 1, 300)),
        // Liveness ignores consensus, because losing the quorum must not restart replicas. It fails if the event loop
        // is stuck for 30 seconds.
        liveness_probe: Some(probe("lockstep.live", 5, 6)),
        readiness_probe: Some(probe("lockstep.ready", 1, 2)),
        security_context: Some(SecurityContext {
            allow_privilege_escalation: Some(false),
            capabilities: Some(Capabilities { drop: Some(vec!["ALL".to_owned()]), add: None }),
            privileged: Some(false),
            read_only_root_filesystem: Some(true),
            run_as_non_root: Some(true),
            seccomp_profile: Some(seccomp()),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns the environment. A setting that the spec leaves unset adds no variable, so it does not change the template.
fn variables(service: &Service) -> Vec<EnvVar> {
    let field = ObjectFieldSelector { field_path: "metadata.name".to_owned(), api_version: Some("v1".to_owned()) };
    let pod_name = EnvVar {
        name: "POD_NAME".to_owned(),
        value_from: Some(EnvVarSource { field_ref: Some(field), ..Default::default() }),
        value: None,
    };

    let mut variables = vec![pod_name];
    variables.extend(service.replica_options.variables.iter().map(variable));
    if let Some(site) = &service.site {
        let addresses = site::advertised(service, site);
        variables.push(EnvVar { name: "LOCKSTEP_SITE_ADDRESSES".to_owned(), value: Some(addresses), value_from: None });
    }
    variables
}

/// Returns the variable that sets an option of the replica.
pub(super) fn variable(option: &ReplicaOption) -> EnvVar {
    let (name, value) = option.variable();
    EnvVar { name, value: Some(value), value_from: None }
}

fn arguments(service: &Service) -> Vec<String> {
    // The resolver's search list appends the cluster domain, so the operator does not need to know it.
    let domain = format!("{}.{}.svc", service.peers_name(), service.namespace);
    // The headless Service resolves to all pods, so this does not change with their number.
    let mut peers = vec![format!("{domain}:{PEER_PORT}")];
    if let Some(site) = &service.site {
        peers.extend(site::remote_peers(site));
    }

    let mut arguments = vec![
        format!("--data-dir={DATA}"),
        // The replica takes 0.0.0.0 to mean all IPv4 and IPv6 addresses.
        format!("--client-listen=0.0.0.0:{CLIENT_PORT}"),
        format!("--peer-listen=0.0.0.0:{PEER_PORT}"),
        format!("--metrics-listen=0.0.0.0:{METRICS_PORT}"),
        format!("--advertise-client=$(POD_NAME).{domain}:{CLIENT_PORT}"),
        format!("--advertise-peer=$(POD_NAME).{domain}:{PEER_PORT}"),
        format!("--peers={}", peers.join(",")),
        format!("--admin-token-file={ADMIN}/{TOKEN_KEY}"),
        service.replica_options.log_level.flag(),
        "--log-format=json".to_owned(),
    ];
    arguments.extend(service.replica_options.flags.iter().map(ReplicaOption::flag));
    arguments
}

/// Returns the topology spread constraints. The default prefers separate nodes but does not require them, because
/// replicas that share a node are better than replicas that do not start. [`zones`](super::zones) adds the zones.
fn spread(service: &Service, chosen: Option<Vec<TopologySpreadConstraint>>) -> Vec<TopologySpreadConstraint> {
    let Some(mut chosen) = chosen else {
        return vec![TopologySpreadConstraint {
            max_skew: 1,
            topology_key: "kubernetes.io/hostname".to_owned(),
            when_unsatisfiable: "ScheduleAnyway".to_owned(),
            node_taints_policy: Some("Honor".to_owned()),
            label_selector: Some(label_selector(service)),
            ..Default::default()
        }];
    };
    for constraint in &mut chosen {
        constraint.label_selector.get_or_insert_with(|| label_selector(service));
    }
    chosen
}

fn default_resources(service: &Service) -> ResourceRequirements {
    // Compiling a Python state machine takes about 320 MB, in a child process of the replica.
    let memory = if service.code.is_some() { "512Mi" } else { "128Mi" };
    let amount = |text: &str| Quantity(text.to_owned());
    ResourceRequirements {
        requests: Some(BTreeMap::from([("cpu".to_owned(), amount("50m")), ("memory".to_owned(), amount(memory))])),
        ..Default::default()
    }
}

fn seccomp() -> SeccompProfile {
    SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None }
}

pub(super) fn port(name: &str, number: i32) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        container_port: number,
        protocol: Some("TCP".to_owned()),
        ..Default::default()
    }
}

fn probe(service: &str, period_seconds: i32, failures: i32) -> Probe {
    Probe {
        grpc: Some(GRPCAction { port: CLIENT_PORT, service: Some(service.to_owned()) }),
        period_seconds: Some(period_seconds),
        timeout_seconds: Some(period_seconds),
        failure_threshold: Some(failures),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::observed::tls::TlsMode;
    use crate::model::validate::tests::{example, resource, service};
    use crate::model::validate::{Defaults, validate};

    fn spec(service: &Service) -> PodSpec {
        template(service).spec.expect("a spec")
    }

    /// Checks the restricted profile of the Pod Security Standards, as of v1.34.
    #[test]
    fn pod_satisfies_restricted_pod_security() {
        let pod = spec(&example());
        assert_eq!((pod.host_network, pod.host_pid, pod.host_ipc), (None, None, None));
        for volume in pod.volumes.expect("volumes") {
            assert!(volume.secret.is_some() && volume.host_path.is_none());
        }
        let context = pod.security_context.expect("a pod context");
        assert_eq!(context.run_as_non_root, Some(true));
        assert!(context.run_as_user.is_some_and(|user| user != 0));
        assert_eq!(context.seccomp_profile.expect("seccomp").type_, "RuntimeDefault");
        assert_eq!(pod.automount_service_account_token, Some(false));
        assert_eq!(pod.init_containers, None);
        assert_eq!(pod.containers.len(), 1);
        for container in pod.containers {
            let context = container.security_context.expect("a container context");
            assert_eq!(context.allow_privilege_escalation, Some(false));
            assert_eq!(context.privileged, Some(false));
            assert_eq!(context.read_only_root_filesystem, Some(true));
            let capabilities = context.capabilities.expect("capabilities");
            assert_eq!((capabilities.drop, capabilities.add), (Some(vec!["ALL".to_owned()]), None));
            assert!(container.ports.expect("ports").iter().all(|port| port.host_port.is_none()));
        }
    }

    #[test]
    fn ids_can_be_chosen_or_left_to_the_platform() {
        let ids = |field: &str, assigned_ids: bool| {
            let resource = resource(&format!("{}\n  {field}\n", include_str!("../../../examples/kv.yaml")));
            let pod = spec(&validate(&resource, &Defaults { image: "x".into(), assigned_ids }).expect("valid"));
            let context = pod.security_context.expect("a pod context");
            assert!(context.run_as_non_root == Some(true) && context.seccomp_profile.is_some());
            let mode = pod.volumes.and_then(|mut volumes| volumes.remove(0).secret?.default_mode).expect("a mode");
            (context.run_as_user, context.run_as_group, context.fs_group, mode)
        };
        assert_eq!(ids("", false), (Some(USER), Some(USER), Some(USER), 0o440));
        assert_eq!(ids("", true), (None, None, None, 0o444));
        assert_eq!(ids("pod: {securityContext: {}}", false), (None, None, None, 0o444));
        assert_eq!(ids("pod: {securityContext: {runAsUser: 7, fsGroup: 8}}", true), (Some(7), None, Some(8), 0o440));
    }

    #[test]
    fn arguments_name_peers_addresses_and_token() {
        let arguments = arguments(&example());
        let peers = "--peers=kv-peers.apps.svc:7401";
        assert!(arguments.contains(&peers.to_owned()), "{arguments:?}");
        let advertised = "--advertise-client=$(POD_NAME).kv-peers.apps.svc:7400";
        assert!(arguments.contains(&advertised.to_owned()), "{arguments:?}");
        let own = "--advertise-peer=$(POD_NAME).kv-peers.apps.svc:7401";
        assert!(arguments.contains(&own.to_owned()), "{arguments:?}");
        assert!(arguments.contains(&"--admin-token-file=/etc/lockstep/admin/token".to_owned()), "{arguments:?}");
    }

    #[test]
    fn retain_bytes_flag_is_omitted_at_its_default() {
        let flag = |yaml: &str| {
            let arguments = arguments(&service(yaml));
            arguments.into_iter().find(|argument| argument.starts_with("--retain-bytes"))
        };
        let example = include_str!("../../../examples/kv.yaml");
        let with = |bytes: &str| format!("{example}\n  snapshots: {{retainLogBytes: {bytes}}}\n");
        assert_eq!(flag(example), None);
        assert_eq!(flag(&with("256Mi")), None);
        assert_eq!(flag(&with("0")).as_deref(), Some("--retain-bytes=0"));
    }

    #[test]
    fn wasm_pod_has_more_memory_and_does_not_depend_on_the_code() {
        let memory = |service: &Service| {
            spec(service).containers.remove(0).resources.and_then(|it| it.requests?.remove("memory")).expect("set").0
        };
        let bank = include_str!("../../../examples/bank.yaml");
        assert_eq!([memory(&example()), memory(&service(bank))], ["128Mi", "512Mi"]);
        let changed = service(&bank.replace("0000", "abcd").replace("# oci", "limits: {memory: 1Gi}\n      oci"));
        assert_ne!(changed.code, service(bank).code);
        assert_eq!(template(&changed), template(&service(bank)));
    }

    #[test]
    fn settings_become_variables_only_if_set() {
        let added = |service: &Service| -> Vec<String> {
            let variables = spec(service).containers.remove(0).env.expect("variables");
            variables.into_iter().filter_map(|it| Some(format!("{}={}", it.name, it.value?))).collect()
        };
        assert_eq!(
            added(&service(include_str!("../../../examples/etcd.yaml"))),
            ["LOCKSTEP_ETCD_COMPACTION=1h", "LOCKSTEP_ETCD_PROGRESS_INTERVAL=5s"]
        );
        let plain = include_str!("../../../examples/kv.yaml").replace("KeyValue", "Etcd");
        let slow = service(&format!("{plain}  consensus: {{electionTimeoutMs: 2000}}"));
        assert_eq!(added(&slow), ["LOCKSTEP_ELECTION_MS=2000"]);
        let held = service(&format!("{plain}  upgrade: {{canaryReplicas: 1, compatibleWith: 0.1.3}}"));
        assert_eq!(added(&held), ["LOCKSTEP_COMPATIBLE_WITH=0.1.3"]);
        let limits = "connections: 9, streamsPerConnection: 8, eventStreams: 7, memory: 64Mi";
        assert_eq!(
            added(&service(&format!("{plain}  clientLimits: {{{limits}}}"))),
            [
                "LOCKSTEP_MAX_CONNECTIONS=9",
                "LOCKSTEP_MAX_STREAMS=8",
                "LOCKSTEP_MAX_WATCHERS=7",
                "LOCKSTEP_CLIENT_MEMORY_BYTES=67108864"
            ]
        );
        let etcd = service(&format!("{plain}  etcd: {{maxTxnOps: 500, tokenTtl: 1h}}"));
        assert_eq!(added(&etcd), ["LOCKSTEP_ETCD_MAX_TXN_OPS=500", "LOCKSTEP_ETCD_TOKEN_TTL=1h"]);
        for field in ["clientLimits: {}", "consensus: {preferredLeaderZone: a}"] {
            assert_eq!(template(&service(&format!("{plain}  {field}"))), template(&example()), "{field}");
        }
        let by_revisions = service(&format!("{plain}  etcd: {{compaction: '10000'}}"));
        assert_eq!(added(&by_revisions), ["LOCKSTEP_ETCD_COMPACTION=10000"]);
        assert_eq!(template(&service(&plain)), template(&example()));
        assert_eq!(variables(&example()).len(), 1, "a new variable would restart the pods of existing services");
    }

    #[test]
    fn certificate_settings_arrive_with_the_certificates() {
        let plain = include_str!("../../../examples/kv.yaml").replace("KeyValue", "Etcd");
        let mode = TlsMode { secret: "a".into(), trust_bundle: None, clients_required: true, peers_required: true };
        let added = |settings: &str| -> Vec<String> {
            let service = service(&format!("{plain}  tls: {{}}\n  etcd: {{{settings}}}"));
            let mut pod = spec(&service);
            assert_eq!(pod, spec(&example()));
            mode.add_to(&mut pod, &service);
            let variables = pod.containers.remove(0).env.expect("variables").into_iter();
            variables
                .filter_map(|it| Some(format!("{}={}", it.name.strip_prefix("LOCKSTEP_ETCD_")?, it.value?)))
                .collect()
        };
        assert_eq!(added("clientCertificateOptional: true"), ["CLIENT_CERTIFICATE_OPTIONAL=true"]);
        assert_eq!(added("clientCertificateOptional: false, commonNameUsers: true"), ["COMMON_NAME_USERS=true"]);
    }

    #[test]
    fn probes_separate_liveness_from_readiness() {
        let pod = spec(&example());
        let target = |probe: &Option<Probe>| {
            let grpc = probe.as_ref().and_then(|probe| probe.grpc.clone()).expect("a gRPC probe");
            (grpc.port, grpc.service.expect("a service"))
        };
        let container = &pod.containers[0];
        assert_eq!(target(&container.readiness_probe), (7400, "lockstep.ready".to_owned()));
        assert_eq!(target(&container.liveness_probe), (7400, "lockstep.live".to_owned()));
        assert_eq!(target(&container.startup_probe), (7400, "lockstep.live".to_owned()));
    }

    #[test]
    fn replicas_spread_over_nodes_by_default() {
        let constraints = spec(&example()).topology_spread_constraints.expect("constraints");
        assert_eq!(constraints.len(), 1);
        assert_eq!(constraints[0].topology_key, "kubernetes.io/hostname");
        assert_eq!(constraints[0].when_unsatisfiable, "ScheduleAnyway");
        assert_eq!(constraints[0].node_taints_policy.as_deref(), Some("Honor"));
    }

    #[test]
    fn pod_options_reach_the_template() {
        let yaml = format!(
            "{}{}",
            include_str!("../../../examples/kv.yaml"),
            r"
  image: example.com/lockstep:1
  imagePullPolicy: Never
  logLevel: debug
  snapshots: {retainLogBytes: 1Mi}
  pod:
    resources: {requests: {cpu: 1, memory: 1Gi}, limits: {memory: 2Gi}}
    nodeSelector: {disk: ssd}
    tolerations: [{key: dedicated, operator: Exists}]
    affinity: {podAntiAffinity: {}}
    topologySpreadConstraints: [{maxSkew: 2, topologyKey: zone, whenUnsatisfiable: DoNotSchedule}]
    priorityClassName: important
    imagePullSecrets: [{name: registry}]
    labels: {team: blue}
    annotations: {note: hello}
"
        );
        let template = template(&service(&yaml));
        let meta = template.metadata.expect("metadata");
        assert_eq!(meta.labels.as_ref().and_then(|labels| labels.get("team")).map(String::as_str), Some("blue"));
        assert!(meta.labels.expect("labels").contains_key("app.kubernetes.io/instance"));
        assert_eq!(meta.annotations.expect("annotations").get("note").map(String::as_str), Some("hello"));
        let pod = template.spec.expect("a spec");
        let container = &pod.containers[0];
        assert_eq!(container.image.as_deref(), Some("example.com/lockstep:1"));
        assert_eq!(container.image_pull_policy.as_deref(), Some("Never"));
        assert!(container.args.as_ref().is_some_and(|args| args.contains(&"--log-level=debug".to_owned())));
        assert!(container.args.as_ref().is_some_and(|args| args.contains(&"--retain-bytes=1048576".to_owned())));
        let resources = container.resources.clone().expect("resources");
        assert_eq!(resources.requests.expect("requests")["cpu"], Quantity("1".into()));
        assert_eq!(resources.limits.expect("limits")["memory"], Quantity("2Gi".into()));
        assert_eq!(pod.node_selector.expect("a selector")["disk"], "ssd");
        assert_eq!(pod.tolerations.expect("tolerations").len(), 1);
        assert!(pod.affinity.is_some());
        assert_eq!(pod.priority_class_name.as_deref(), Some("important"));
        assert_eq!(pod.image_pull_secrets.expect("secrets")[0].name, "registry");
        let constraints = pod.topology_spread_constraints.expect("constraints");
        assert_eq!((constraints.len(), constraints[0].topology_key.as_str()), (1, "zone"));
        assert!(constraints[0].label_selector.is_some(), "defaults to the replicas' selector");
    }
}
