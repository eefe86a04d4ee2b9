//! Checks the certificates in Secrets, so that a wrong one is reported before a pod mounts it.

use std::time::SystemTime;

use k8s_openapi::api::core::v1::Secret;
use lockstep_api::reason::Reason;
use lockstep_api::resource::DELIVERY_WORKER;
use lockstep_tls::{CA_FILE, CERTIFICATE_FILE, CertificateInfo, Identity, KEY_FILE, Material, Pem, Port, TlsError};

use super::store::{Secrets, entry};
use crate::model::observed::tls::Seen;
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
        let file = |name| entry(secret, name).map(<[u8]>::to_vec);
        let pem = Pem { certificate: file(CERTIFICATE_FILE)?, key: file(KEY_FILE)?, ca: file(CA_FILE)? };
        let material = Material::new(&pem).map_err(|error| error.to_string())?;
        Ok(Holder { pem, material })
    }

    /// Parses a Secret, and checks that it is usable by `identity` at `now`.
    pub fn usable(secret: Option<&Secret>, identity: &Identity, now: SystemTime) -> Result<Self, String> {
        let holder = Holder::read(secret.ok_or("it does not exist")?)?;
        let found = holder.material.identity();
        if found != identity {
            return Err(format!("its certificate has the URI {found}, but needs {identity}"));
        }
        match holder.material.check(now) {
            Ok(()) => Ok(holder),
            // The text of rustls can contain the current time, which would change the status in every reconcile.
            Err(TlsError::Unverified(_)) => {
                Err(format!("its certificate must be valid under {CA_FILE} for both server auth and client auth"))
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns true if the CA with this certificate has signed the holder's own certificate.
    pub fn is_issued_by(&self, authority: &str, now: SystemTime) -> bool {
        let verifier = Material::new(&Pem { ca: authority.into(), ..self.pem.clone() });
        let own = self.material.chain().get(..1).unwrap_or_default();
        verifier.is_ok_and(|verifier| verifier.verify_caller(Port::Clients, own, now).is_ok())
    }

    /// Returns true if the certificate of `other` is valid under this holder's CAs.
    fn trusts(&self, other: &Holder, now: SystemTime) -> bool {
        self.material.verify_caller(Port::Clients, other.material.chain(), now).is_ok()
    }

    /// Checks that this client and `replica` accept each other.
    pub fn can_call(&self, replica: &Holder, now: SystemTime) -> Result<(), rustls::Error> {
        self.material.verify_server(replica.material.chain(), now)?;
        replica.material.verify_caller(Port::Clients, self.material.chain(), now).map(drop)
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

fn holder(secrets: &Secrets, name: &str, identity: &Identity, now: SystemTime) -> Result<Holder, Unusable> {
    Holder::usable(secrets.get(name), identity, now)
        .map_err(|cause| invalid(format!("Secret {name} is not usable: {}; see docs/reference/tls.md", quoted(&cause))))
}

/// Checks that a replica can start with the replicas' Secret.
pub fn replica(service: &Service, secrets: &Secrets, now: SystemTime) -> Result<Holder, Unusable> {
    holder(secrets, &service.tls.replica_secret, &service.tls.replica_identity(), now)
}

/// Checks the delivery worker's certificate, and returns the name of its Secret.
pub fn worker_certificate<'a>(service: &'a Service, secrets: &Secrets, now: SystemTime) -> Result<&'a str, Problem> {
    let unnamed = || invalid("the delivery worker needs a certificate; set spec.tls.secrets.delivery".into()).problem;
    let name = service.tls.delivery_secret.as_ref().ok_or_else(unnamed)?;
    let worker = holder(secrets, name, &service.tls.delivery_identity(), now).map_err(|it| it.problem)?;
    let need = if worker.material.certificate().common_name != DELIVERY_WORKER {
        format!("the common name {DELIVERY_WORKER}")
    } else if replica(service, secrets, now).is_ok_and(|replica| worker.can_call(&replica, now).is_err()) {
        "the replicas' CA and the usage client auth".to_owned()
    } else {
        return Ok(name);
    };
    Err(invalid(format!("the certificate in Secret {name} needs {need}")).problem)
}

/// Checks the Secrets of the replicas and the admin, each by itself, against each other, and against the running pods.
pub fn secrets(service: &Service, seen: &Seen, secrets: &Secrets, now: SystemTime) -> Result<(), Unusable> {
    let (settings, identity) = (&service.tls, service.tls.admin_identity());
    let (replica_name, admin_name) = (&settings.replica_secret, &settings.admin_secret);
    let replica = replica(service, secrets, now)?;
    let admin = holder(secrets, admin_name, &identity, now)?;
    admin.can_call(&replica, now).map_err(|_| {
        invalid(format!(
            "the certificates in the Secrets {replica_name} and {admin_name} do not accept each other; each ca.crt \
             must hold the CA of the other, and the admin's certificate needs the usage client auth"
        ))
    })?;
    // The admin certificate in use stands for the running pods: it has their CA, and they accept it.
    let in_use = service.status.tls.as_ref().and_then(|status| status.admin_secret.as_ref());
    let in_use = in_use.filter(|name| *name != admin_name && seen.pods.values().any(|pod| pod.mode.is_some()));
    let former = in_use.and_then(|name| holder(secrets, name, &identity, now).ok());
    let fits = |former: &Holder| {
        former.can_call(&replica, now).is_ok() && former.trusts(&admin, now) && admin.trusts(former, now)
    };
    if former.is_some_and(|former| !fits(&former)) {
        let message = format!(
            "the running replicas have another CA than Secret {replica_name} or {admin_name}, so they keep their \
             certificates; to change the CA, set spec.replicas to 0 until the pods are gone"
        );
        return Err(Unusable { is_switch: true, ..invalid(message) });
    }
    Ok(())
}

fn certificate(secrets: &Secrets, name: &str) -> Option<CertificateInfo> {
    CertificateInfo::from_pem(CERTIFICATE_FILE, entry(secrets.get(name)?, CERTIFICATE_FILE).ok()?)
        .ok()?
        .into_iter()
        .next()
}

/// Returns the time at which the first of the service's certificates expires.
pub fn first_expiry(service: &Service, secrets: &Secrets) -> Option<SystemTime> {
    let certificates = service.tls.holder_secrets().filter_map(|name| certificate(secrets, name));
    let is_ours = |it: &CertificateInfo| it.identity().is_ok_and(|identity| identity.service == service.tls.service);
    certificates.filter(is_ours).map(|certificate| certificate.not_after).min()
}

/// Reports a certificate of the user that should have been renewed by now.
pub fn expiring(service: &Service, secrets: &Secrets, now: SystemTime) -> Option<Problem> {
    let is_due = |name: &&String| {
        certificate(secrets, name).is_some_and(|it| it.check_time(now).is_ok() && is_expiring(&it, now))
    };
    let name = service.tls.holder_secrets().filter(|_| !service.tls.is_issuer).find(is_due)?;
    let message = format!("the certificate in Secret {name} is in the last tenth of its lifetime; renew it");
    Some(Problem { reason: Reason::CertificateExpiring, message })
}
