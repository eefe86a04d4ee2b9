//! Checks the certificates in Secrets, so that a wrong one is reported before a pod mounts it.

use std::time::SystemTime;

use k8s_openapi::api::core::v1::Secret;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{DELIVERY_WORKER, TrustBundle};
use lockstep_tls::{
    CA_FILE, CERTIFICATE_FILE, CertificateInfo, Identity, KEY_FILE, Material, Pem, Port, explain_certificate,
};

use super::plan::Loaded;
use super::store::{self, Secrets, admin_in_use, bundle_in_use, entry};
use crate::model::observed::tls::{Seen, TlsMode};
use crate::model::problem::{Problem, quoted};
use crate::model::validate::Service;

/// The parsed files of a replica or a client.
#[derive(Debug)]
pub struct Holder {
    /// The files.
    pub pem: Pem,
    /// Their meaning.
    pub material: Material,
}

impl Holder {
    /// Parses a Secret.
    pub fn read(secret: &Secret) -> Result<Self, String> {
        Self::trusting(secret, None)
    }

    /// Parses a Secret, with the CAs in `bundle` in place of its own.
    fn trusting(secret: &Secret, bundle: Option<&[u8]>) -> Result<Self, String> {
        let file = |name| entry(secret, name).map(<[u8]>::to_vec);
        let certificate = file(CERTIFICATE_FILE)?;
        let key = file(KEY_FILE)?;
        let ca = match bundle {
            Some(bundle) => bundle.to_vec(),
            None => file(CA_FILE)?,
        };
        let pem = Pem { certificate, key, ca };
        let material = Material::new(&pem).map_err(|error| error.to_string())?;
        Ok(Holder { pem, material })
    }

    /// Parses a Secret, and checks that it is usable by `identity` at `now`.
    pub fn usable(
        secrets: &Secrets,
        name: &str,
        bundle: Option<&TrustBundle>,
        identity: &Identity,
        now: SystemTime,
    ) -> Result<Self, String> {
        let secret = secrets.get(name).ok_or("it does not exist")?;
        let bundle = match bundle {
            Some(bundle) => Some(store::bundle(secrets, bundle).ok_or("the bundle does not exist or is empty")?),
            None => None,
        };
        // The pods mount a bundle without the consent of its owner, so it may hold only what is public.
        if bundle.is_some_and(|pem| String::from_utf8_lossy(pem).contains("PRIVATE KEY-----")) {
            return Err("the bundle contains a private key".to_owned());
        }
        let holder = Holder::trusting(secret, bundle)?;
        let found = holder.material.identity();
        if found != identity {
            return Err(format!("its certificate has the URI {found}, but needs {identity}"));
        }
        holder.material.check(now).map_err(|error| error.to_string())?;
        Ok(holder)
    }

    /// Returns true if the CA with this certificate has signed the holder's own certificate.
    pub fn is_issued_by(&self, authority: &str, now: SystemTime) -> bool {
        let verifier = Material::new(&Pem { ca: authority.into(), ..self.pem.clone() });
        // The rest of the chain is left out, or a cross-signed certificate would count for the earlier CA too.
        let own = self.material.chain().get(..1).unwrap_or_default();
        verifier.is_ok_and(|verifier| verifier.verify_caller(Port::Clients, own, now).is_ok())
    }

    /// Returns true if the certificate of `other` is valid under this holder's CAs.
    fn trusts(&self, other: &Holder, now: SystemTime) -> bool {
        self.material.verify_caller(Port::Clients, other.material.chain(), now).is_ok()
    }

    /// Checks that this client and `replica` accept each other. The error names the cause and the remedy.
    pub fn can_call(&self, replica: &Holder, now: SystemTime) -> Result<(), String> {
        if let Err(error) = self.material.verify_server(replica.material.chain(), now) {
            let cause = explain_certificate(&error, CA_FILE);
            return Err(format!("the client rejects the replicas' certificate: {cause}"));
        }
        if let Err(error) = replica.material.verify_caller(Port::Clients, self.material.chain(), now) {
            let cause = explain_certificate(&error, CA_FILE);
            return Err(format!("the replicas reject the client's certificate: {cause}"));
        }
        Ok(())
    }
}

/// Returns true in the last tenth of a certificate's validity.
pub fn is_expiring(certificate: &CertificateInfo, now: SystemTime) -> bool {
    let validity = certificate.not_after.duration_since(certificate.not_before).unwrap_or_default();
    now + validity / 10 >= certificate.not_after
}

/// The reason why the pod template cannot use the Secrets of the spec.
#[derive(Debug)]
pub struct Unusable {
    /// The cause and the remedy.
    pub problem: Problem,
    /// True if the Secrets are correct, but incompatible with those of the running pods.
    pub is_switch: bool,
}

fn invalid(message: String) -> Unusable {
    Unusable { problem: Problem { reason: Reason::CertificateInvalid, message }, is_switch: false }
}

/// Says that `ca.crt`, which the causes mention, stands for a bundle.
fn bundle_note(bundle: Option<&TrustBundle>) -> String {
    bundle.map(|bundle| format!(" with {bundle} as {CA_FILE}")).unwrap_or_default()
}

/// Does what [`Holder::usable`] does, with an error for the status.
fn holder(
    service: &Service,
    secrets: &Secrets,
    name: &str,
    bundle: Option<&TrustBundle>,
    identity: &Identity,
    now: SystemTime,
) -> Result<Holder, Unusable> {
    Holder::usable(secrets, name, bundle, identity, now).map_err(|cause| {
        let remedy = if has_expired(secrets, name, now) { service.tls.renewal() } else { "see docs/reference/tls.md" };
        invalid(format!("Secret {name} is not usable{}: {}; {remedy}", bundle_note(bundle), quoted(&cause)))
    })
}

/// Checks that the client with the Secret `name` and the replicas accept each other.
fn check_mutual_trust(
    service: &Service,
    name: &str,
    client: &Holder,
    replica: &Holder,
    now: SystemTime,
) -> Result<(), Unusable> {
    client.can_call(replica, now).map_err(|cause| {
        let replicas = &service.tls.replica_secret;
        let with = bundle_note(service.tls.trust_bundle.as_ref());
        invalid(format!("the Secrets {replicas} and {name} do not accept each other{with}: {}", quoted(&cause)))
    })
}

/// Checks that a replica can start with the replicas' Secret.
pub fn replica(service: &Service, secrets: &Secrets, now: SystemTime) -> Result<Holder, Unusable> {
    let settings = &service.tls;
    holder(
        service,
        secrets,
        &settings.replica_secret,
        settings.trust_bundle.as_ref(),
        &settings.replica_identity(),
        now,
    )
}

/// Checks that the admin's Secret has an admin certificate of this service.
pub fn admin(service: &Service, secrets: &Secrets, now: SystemTime) -> Result<Holder, Unusable> {
    let settings = &service.tls;
    holder(service, secrets, &settings.admin_secret, settings.trust_bundle.as_ref(), &settings.admin_identity(), now)
}

/// Checks the delivery worker's certificate, and returns the name of its Secret.
pub fn worker_certificate<'a>(service: &'a Service, secrets: &Secrets, now: SystemTime) -> Result<&'a str, Problem> {
    let Some(name) = &service.tls.delivery_secret else {
        return Err(invalid("the delivery worker needs a certificate; set spec.tls.secrets.delivery".into()).problem);
    };
    let worker = holder(service, secrets, name, bundle_in_use(service), &service.tls.delivery_identity(), now);
    let worker = worker.map_err(|unusable| unusable.problem)?;
    if worker.material.certificate().common_name != DELIVERY_WORKER {
        let message = format!("the certificate in Secret {name} needs the common name {DELIVERY_WORKER}");
        return Err(invalid(message).problem);
    }
    // An unusable Secret of the replicas is not the worker's problem. The TLS step reports it.
    if let Ok(replica) = replica(service, secrets, now) {
        check_mutual_trust(service, name, &worker, &replica, now).map_err(|unusable| unusable.problem)?;
    }
    Ok(name)
}

/// Checks the Secrets of the replicas and the admin, each by itself, against each other, and against the running pods.
pub fn secrets(service: &Service, seen: &Seen, secrets: &Secrets, now: SystemTime) -> Result<(), Unusable> {
    let settings = &service.tls;
    let identity = service.tls.admin_identity();
    let replica_name = &settings.replica_secret;
    let admin_name = &settings.admin_secret;
    let replica = replica(service, secrets, now)?;
    let admin = admin(service, secrets, now)?;
    check_mutual_trust(service, admin_name, &admin, &replica, now)?;

    // The admin certificate in use stands for the running pods: it has their CAs, and they accept it. Another bundle
    // alone is always safe, because the pods keep the certificates that have just been checked against it.
    let running: Vec<&TlsMode> = seen.pods.values().filter_map(|pod| pod.mode.as_ref()).collect();
    let Some(former_name) = admin_in_use(service) else { return Ok(()) };
    let changes_secret_and_bundle =
        seen.current().is_some_and(|mode| mode.secret != *replica_name && mode.trust_bundle != settings.trust_bundle);
    let may_change_ca = former_name != admin_name || changes_secret_and_bundle;
    if running.is_empty() || !may_change_ca {
        return Ok(());
    }

    // A bundle counts only once it has been rolled out.
    let is_rolled_out = |bundle: &&TrustBundle| running.iter().all(|mode| mode.trust_bundle.as_ref() == Some(*bundle));
    let former_bundle = bundle_in_use(service).filter(is_rolled_out);
    let Ok(former) = holder(service, secrets, former_name, former_bundle, &identity, now) else { return Ok(()) };
    let is_compatible =
        former.can_call(&replica, now).is_ok() && former.trusts(&admin, now) && admin.trusts(&former, now);
    if !is_compatible {
        let message = format!(
            "the running replicas have another CA than Secret {replica_name} or {admin_name}, so they keep their \
             certificates; to change the CA, first roll out a spec.tls.trustBundle with both CAs, or set \
             spec.replicas to 0 until the pods are gone"
        );
        return Err(Unusable { is_switch: true, ..invalid(message) });
    }
    Ok(())
}

/// Returns the fingerprints of the CAs in `bundle` that all `size` replicas report as trusted.
pub fn trusted(secrets: &Secrets, bundle: &TrustBundle, replicas: &[Loaded], size: usize) -> Vec<String> {
    if replicas.len() < size {
        return Vec::new();
    }
    let Some(pem) = store::bundle(secrets, bundle) else { return Vec::new() };
    let authorities = CertificateInfo::from_pem(CA_FILE, pem).unwrap_or_default();
    let fingerprints = authorities.into_iter().map(|authority| authority.fingerprint);
    fingerprints
        .filter(|fingerprint| replicas.iter().all(|replica| replica.authorities.contains(fingerprint)))
        .collect()
}

/// Returns the holder's own certificate in the Secret `name`, which is the first of its chain.
fn certificate(secrets: &Secrets, name: &str) -> Option<CertificateInfo> {
    let pem = entry(secrets.get(name)?, CERTIFICATE_FILE).ok()?;
    let chain = CertificateInfo::from_pem(CERTIFICATE_FILE, pem).ok()?;
    chain.into_iter().next()
}

/// Returns true if the certificate in the Secret `name` has expired.
pub fn has_expired(secrets: &Secrets, name: &str, now: SystemTime) -> bool {
    certificate(secrets, name).is_some_and(|certificate| now > certificate.not_after)
}

/// Returns the time at which the first of the service's certificates expires.
pub fn first_expiry(service: &Service, secrets: &Secrets) -> Option<SystemTime> {
    let certificates = service.tls.holder_secrets().filter_map(|name| certificate(secrets, name));
    let is_ours = |certificate: &CertificateInfo| {
        certificate.identity().is_ok_and(|identity| identity.service == service.tls.service)
    };
    certificates.filter(is_ours).map(|certificate| certificate.not_after).min()
}

/// Reports a certificate of the user that should have been renewed by now.
pub fn expiring(service: &Service, secrets: &Secrets, now: SystemTime) -> Option<Problem> {
    if service.tls.is_issuer {
        return None;
    }
    let is_due = |name: &&String| {
        certificate(secrets, name).is_some_and(|found| found.check_time(now).is_ok() && is_expiring(&found, now))
    };
    let name = service.tls.holder_secrets().find(is_due)?;
    let message =
        format!("the certificate in Secret {name} is in the last tenth of its lifetime; {}", service.tls.renewal());
    Some(Problem { reason: Reason::CertificateExpiring, message })
}
