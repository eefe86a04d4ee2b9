//! The parts of the pod template that give the replicas their certificates, and the Secrets that hold them.
//!
//! The template uses environment variables and no flags, because an image of release 0.1.0 ignores unknown variables.

use k8s_openapi::api::core::v1::{PodSpec, Secret, Volume, VolumeMount};
use lockstep_api::resource::{BundleKind, TrustBundle};
use lockstep_tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use serde_json::{Value, json};

use super::command_pod::typed;
use super::metadata::meta;
use super::pod::{METRICS_PORT, variable};
use crate::model::object::CERTIFICATE;
use crate::model::object::REPLICA_CONTAINER;
use crate::model::observed::tls::TlsMode;
use crate::model::validate::Service;

const VOLUME: &str = "tls";
const DIRECTORY: &str = "/etc/lockstep/tls";
const DIRECTORY_VARIABLE: &str = "LOCKSTEP_TLS_DIR";
const CLIENTS_VARIABLE: &str = "LOCKSTEP_TLS_CLIENTS";
const PEERS_VARIABLE: &str = "LOCKSTEP_TLS_PEERS";
const OPTIONAL: &str = "optional";

impl TlsMode {
    /// Reads the settings of a pod or a template. Returns `None` if it has no certificates.
    pub fn read(pod: &PodSpec) -> Option<Self> {
        let variables = pod.containers.iter().find(|container| container.name == REPLICA_CONTAINER)?.env.as_ref()?;
        let value = |name: &str| variables.iter().find(|variable| variable.name == name)?.value.as_deref();
        // Without this variable, a replica uses no certificates.
        value(DIRECTORY_VARIABLE)?;
        let volume = pod.volumes.iter().flatten().find(|volume| volume.name == VOLUME)?;
        let (secret, trust_bundle) = read_source(volume)?;
        Some(TlsMode {
            secret,
            trust_bundle,
            clients_required: value(CLIENTS_VARIABLE) != Some(OPTIONAL),
            peers_required: value(PEERS_VARIABLE) != Some(OPTIONAL),
        })
    }

    /// Adds the settings to a template that has none.
    pub(super) fn add_to(&self, pod: &mut PodSpec, service: &Service) {
        debug_assert!(TlsMode::read(pod).is_none(), "a template must get its certificates only once");
        let volumes = pod.volumes.get_or_insert_default();
        // The key needs the same permissions as the admin token.
        let default_mode = volumes.iter().find_map(|volume| volume.secret.as_ref()?.default_mode);
        let mut volume = certificate_source(&self.secret, self.trust_bundle.as_ref(), default_mode);
        volume["name"] = VOLUME.into();
        volumes.push(typed(volume));

        let container = &mut pod.containers[0];
        container.volume_mounts.get_or_insert_default().push(VolumeMount {
            name: VOLUME.to_owned(),
            mount_path: DIRECTORY.to_owned(),
            read_only: Some(true),
            ..Default::default()
        });
        let options = service.replica_options.tls(DIRECTORY, self.clients_required, self.peers_required);
        container.env.get_or_insert_default().extend(options.iter().map(variable));
        // The kubelet has no certificate. Release 0.1.0 answers probes only on the client port, so they move no sooner.
        if self.clients_required {
            let probes = [&mut container.startup_probe, &mut container.liveness_probe, &mut container.readiness_probe];
            for probe in probes.into_iter().flatten() {
                if let Some(grpc) = &mut probe.grpc {
                    grpc.port = METRICS_PORT;
                }
            }
        }
    }
}

/// Returns the source of a volume with a holder's three files. A projection puts the bundle in the place of `ca.crt`,
/// so that programs need not know about it, and the kubelet still replaces all files together.
pub(super) fn certificate_source(secret: &str, bundle: Option<&TrustBundle>, mode: Option<i32>) -> Value {
    let Some(bundle) = bundle else { return json!({"secret": {"secretName": secret, "defaultMode": mode}}) };
    let own = [CERTIFICATE_FILE, KEY_FILE].map(|file| json!({"key": file, "path": file}));
    let kind = if bundle.kind == BundleKind::Secret { "secret" } else { "configMap" };
    let trusted = json!({kind: {"name": bundle.name, "items": [{"key": bundle.key, "path": CA_FILE}]}});
    json!({"projected": {"sources": [{"secret": {"name": secret, "items": own}}, trusted], "defaultMode": mode}})
}

/// The inverse of [`certificate_source`].
fn read_source(volume: &Volume) -> Option<(String, Option<TrustBundle>)> {
    let Some(projected) = &volume.projected else { return Some((volume.secret.as_ref()?.secret_name.clone()?, None)) };
    let [own, trusted] = projected.sources.as_deref()? else { return None };
    let (kind, name, items) = match (&trusted.secret, &trusted.config_map) {
        (Some(secret), _) => (BundleKind::Secret, &secret.name, &secret.items),
        (None, Some(map)) => (BundleKind::ConfigMap, &map.name, &map.items),
        (None, None) => return None,
    };
    let bundle = TrustBundle::new(kind, name, &items.as_ref()?.first()?.key);
    Some((own.secret.as_ref()?.name.clone(), Some(bundle)))
}

/// Builds a Secret for a certificate, without its entries.
pub fn certificate_secret(service: &Service, name: &str) -> Secret {
    let mut metadata = meta(service, name.to_owned());
    metadata.annotations = Some([(CERTIFICATE.to_owned(), "true".to_owned())].into());
    Secret { metadata, type_: Some("kubernetes.io/tls".to_owned()), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build::command_pod::CommandPod;
    use crate::build::pod::template;
    use crate::model::observed::tls::TlsMode;
    use crate::model::validate::tests::{byzantine, example};

    fn pod(service: &Service, clients_required: bool, peers_required: bool) -> (TlsMode, PodSpec) {
        let trust_bundle = service.tls.trust_bundle.clone();
        let mode = TlsMode { secret: "kv.lockstep-replica".to_owned(), trust_bundle, clients_required, peers_required };
        let mut pod = template(service).spec.expect("a spec");
        assert_eq!(TlsMode::read(&pod), None);
        mode.add_to(&mut pod, service);
        (mode, pod)
    }

    #[test]
    fn mode_is_read_back_from_the_template() {
        let (crash, byzantine) = (example(), byzantine(4));
        for (service, clients, peers) in [(&crash, false, false), (&crash, true, true), (&byzantine, false, true)] {
            let (mode, pod) = pod(service, clients, peers);
            assert_eq!(TlsMode::read(&pod), Some(mode));
        }
    }

    #[test]
    fn trust_bundle_takes_the_place_of_the_ca_file_in_every_pod() {
        for (kind, field) in [(BundleKind::ConfigMap, "configMap"), (BundleKind::Secret, "secret")] {
            let mut service = example();
            service.tls.trust_bundle = Some(TrustBundle::new(kind, "roots", "all.pem"));
            service.status.tls.get_or_insert_default().trust_bundle = service.tls.trust_bundle.clone();
            let (mode, replica) = pod(&service, true, true);
            assert_eq!(TlsMode::read(&replica), Some(mode));
            let mut command = CommandPod::new(&service, vec![]);
            command.add_certificate("kv.lockstep-replica");

            let own = json!([{"key": "tls.crt", "path": "tls.crt"}, {"key": "tls.key", "path": "tls.key"}]);
            let sources = json!([{"secret": {"name": "kv.lockstep-replica", "items": own}},
                                 {field: {"name": "roots", "items": [{"key": "all.pem", "path": "ca.crt"}]}}]);
            let expected = json!({"name": "tls", "projected": {"sources": sources, "defaultMode": 0o440}});
            assert_eq!([&json!(replica)["volumes"][1], &json!(command.spec)["volumes"][0]], [&expected; 2]);
        }
    }

    #[test]
    fn old_image_can_run_the_template_unless_clients_need_tls() {
        let plain = template(&example()).spec.expect("a spec").containers.remove(0);
        for (clients_required, port) in [(false, 7400), (true, 7402)] {
            let pod = json!(pod(&example(), clients_required, true).1);
            assert_eq!(pod["containers"][0]["args"], json!(plain.args));
            for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
                assert_eq!(pod["containers"][0][probe]["grpc"]["port"], port);
            }
            assert_eq!(pod["volumes"][1]["secret"], json!({"secretName": "kv.lockstep-replica", "defaultMode": 0o440}));
        }
    }
}
