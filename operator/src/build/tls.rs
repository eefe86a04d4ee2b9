//! The parts of the pod template that give the replicas their certificates, and the Secrets that hold them.
//!
//! The template uses environment variables and no flags, because an image of release 0.1.0 ignores unknown variables.

use k8s_openapi::api::core::v1::{EnvVar, PodSpec, Secret, SecretVolumeSource, Volume, VolumeMount};
use lockstep_types::FaultModel;

use super::metadata::meta;
use super::pod::{CONTAINER, METRICS_PORT};
use crate::model::object::CERTIFICATE;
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
        let variables = pod.containers.iter().find(|container| container.name == CONTAINER)?.env.as_ref()?;
        let value = |name: &str| variables.iter().find(|variable| variable.name == name)?.value.as_deref();
        value(DIRECTORY_VARIABLE)?;
        let volume = pod.volumes.iter().flatten().find(|volume| volume.name == VOLUME)?;
        Some(TlsMode {
            secret: volume.secret.as_ref()?.secret_name.clone()?,
            clients_required: value(CLIENTS_VARIABLE) != Some(OPTIONAL),
            peers_required: value(PEERS_VARIABLE) != Some(OPTIONAL),
        })
    }

    /// Adds the settings to a template that has none.
    pub(super) fn add_to(&self, pod: &mut PodSpec, service: &Service) {
        let volumes = pod.volumes.get_or_insert_default();
        // The key needs the same permissions as the admin token.
        let default_mode = volumes.iter().find_map(|volume| volume.secret.as_ref()?.default_mode);
        let source = SecretVolumeSource { secret_name: Some(self.secret.clone()), default_mode, ..Default::default() };
        volumes.push(Volume { name: VOLUME.to_owned(), secret: Some(source), ..Default::default() });

        let container = &mut pod.containers[0];
        container.volume_mounts.get_or_insert_default().push(VolumeMount {
            name: VOLUME.to_owned(),
            mount_path: DIRECTORY.to_owned(),
            read_only: Some(true),
            ..Default::default()
        });
        container.env.get_or_insert_default().extend(self.variables(service));
        // The kubelet has no certificate. Release 0.1.0 answers probes only on the client port, so they move no sooner.
        if self.clients_required {
            let probes = [&mut container.startup_probe, &mut container.liveness_probe, &mut container.readiness_probe];
            probes.into_iter().filter_map(|probe| probe.as_mut()?.grpc.as_mut()).for_each(|it| it.port = METRICS_PORT);
        }
    }

    fn variables(&self, service: &Service) -> impl Iterator<Item = EnvVar> {
        let mode = |is_required| if is_required { "required" } else { OPTIONAL };
        let peers = (service.fault_model == FaultModel::Crash).then_some((PEERS_VARIABLE, mode(self.peers_required)));
        let all = [(DIRECTORY_VARIABLE, DIRECTORY), (CLIENTS_VARIABLE, mode(self.clients_required))].into_iter();
        all.chain(peers).map(|(name, value)| EnvVar { name: name.into(), value: Some(value.into()), value_from: None })
    }
}

/// Builds a Secret for a certificate, without its entries.
pub fn certificate_secret(service: &Service, name: &str) -> Secret {
    let mut metadata = meta(service, name.to_owned());
    metadata.annotations = Some([(CERTIFICATE.to_owned(), "true".to_owned())].into());
    Secret { metadata, type_: Some("kubernetes.io/tls".to_owned()), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::build::pod::template;
    use crate::model::observed::tls::TlsMode;
    use crate::model::validate::tests::{byzantine, example};

    fn pod(service: &Service, clients_required: bool, peers_required: bool) -> (TlsMode, PodSpec) {
        let mode = TlsMode { secret: "kv.lockstep-replica".to_owned(), clients_required, peers_required };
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
