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
        Self::trusting(secret, None)
    }

    /// Parses a Secret, with the CAs in `bundle` in place of its own.
    fn trusting(secret: &Secret, bundle: Option<&[u8]>) -> Result<Self, String> {
        let file = |name| entry(secret, name).map(<[u8]>::to_vec);
        let (certificate, key) = (file(CERTIFICATE_FILE)?, file(KEY_FILE)?);
        let pem = Pem { certificate, key, ca: bundle.map_or_else(|| file(CA_FILE), |pem| Ok(pem.to_vec()))? };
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
        let missing = "the bundle does not exist or is empty";
        let bundle = bundle.map(|it| store::bundle(secrets, it).ok_or(missing)).transpose()?;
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
        let own = self.material.chain().get(..1).unwrap_or_default();
        verifier.is_ok_and(|verifier| verifier.verify_caller(Port::Clients, own, now).is_ok())
    }

    /// Returns true if the certificate of `other` is valid under this holder's CAs.
    fn trusts(&self, other: &Holder, now: SystemTime) -> bool {
        self.material.verify_caller(Port::Clients, other.material.chain(), now).is_ok()
    }

    /// Checks that this client and `replica` accept each other. The error names the cause and the remedy.
    pub fn can_call(&self, replica: &Holder, now: SystemTime) -> Result<(), String> {
        let rejects =
            |who, whose, error| format!("{who} the {whose} certificate: {}", explain_certificate(&error, CA_FILE));
        let server = self.material.verify_server(replica.material.chain(), now);
        server.map_err(|error| rejects("the client rejects", "replicas'", error))?;
        let client = replica.material.verify_caller(Port::Clients, self.material.chain(), now);
        client.map(drop).map_err(|error| rejects("the replicas reject", "client's", error))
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
fn with(bundle: Option<&TrustBundle>) -> String {
    bundle.map(|bundle| format!(" with {bundle} as {CA_FILE}")).unwrap_or_default()
}

fn holder(
    secrets: &Secrets,
    name: &str,
    bundle: Option<&TrustBundle>,
    identity: &Identity,
    now: SystemTime,
) -> Result<Holder, Unusable> {
    Holder::usable(secrets, name, bundle, identity, now).map_err(|cause| {
        invalid(format!("Secret {name} is not usable{}: {}; see docs/reference/tls.md", with(bundle), quoted(&cause)))
    })
}

/// Checks that the client with the Secret `name` and the replicas accept each other.
fn calls(service: &Service, name: &str, client: &Holder, replica: &Holder, now: SystemTime) -> Result<(), Unusable> {
    client.can_call(replica, now).map_err(|cause| {
        let (replicas, with) = (&service.tls.replica_secret, with(service.tls.trust_bundle.as_ref()));
        invalid(format!("the Secrets {replicas} and {name} do not accept each other{with}: {}", quoted(&cause)))
    })
}

/// Checks that a replica can start with the replicas' Secret.
pub fn replica(service: &Service, secrets: &Secrets, now: SystemTime) -> Result<Holder, Unusable> {
    let settings = &service.tls;
    holder(secrets, &settings.replica_secret, settings.trust_bundle.as_ref(), &settings.replica_identity(), now)
}

/// Checks that the admin's Secret has an admin certificate of this service.
pub fn admin(service: &Service, secrets: &Secrets, now: SystemTime) -> Result<Holder, Unusable> {
    let settings = &service.tls;
    holder(secrets, &settings.admin_secret, settings.trust_bundle.as_ref(), &settings.admin_identity(), now)
}

/// Checks the delivery worker's certificate, and returns the name of its Secret.
pub fn worker_certificate<'a>(service: &'a Service, secrets: &Secrets, now: SystemTime) -> Result<&'a str, Problem> {
    let unnamed = || invalid("the delivery worker needs a certificate; set spec.tls.secrets.delivery".into()).problem;
    let name = service.tls.delivery_secret.as_ref().ok_or_else(unnamed)?;
    let worker = holder(secrets, name, bundle_in_use(service), &service.tls.delivery_identity(), now);
    let worker = worker.map_err(|it| it.problem)?;
    if worker.material.certificate().common_name != DELIVERY_WORKER {
        return Err(
            invalid(format!("the certificate in Secret {name} needs the common name {DELIVERY_WORKER}")).problem
        );
    }
    if let Ok(replica) = replica(service, secrets, now) {
        calls(service, name, &worker, &replica, now).map_err(|it| it.problem)?;
    }
    Ok(name)
}

/// Checks the Secrets of the replicas and the admin, each by itself, against each other, and against the running pods.
pub fn secrets(service: &Service, seen: &Seen, secrets: &Secrets, now: SystemTime) -> Result<(), Unusable> {
    let (settings, identity) = (&service.tls, service.tls.admin_identity());
    let (replica_name, admin_name) = (&settings.replica_secret, &settings.admin_secret);
    let replica = replica(service, secrets, now)?;
    let admin = admin(service, secrets, now)?;
    calls(service, admin_name, &admin, &replica, now)?;
    // The admin certificate in use stands for the running pods: it has their CAs, and they accept it. Another bundle
    // alone is always safe, because the pods keep the certificates that have just been checked against it.
    let running = || seen.pods.values().filter_map(|pod| pod.mode.as_ref());
    let changes_both =
        seen.current().is_some_and(|it| it.secret != *replica_name && it.trust_bundle != settings.trust_bundle);
    let in_use = admin_in_use(service).filter(|name| (*name != admin_name || changes_both) && running().count() > 0);
    // A bundle counts only once it has been rolled out.
    let bundle = bundle_in_use(service).filter(|it| running().all(|mode| mode.trust_bundle.as_ref() == Some(*it)));
    let former = in_use.and_then(|name| holder(secrets, name, bundle, &identity, now).ok());
    let fits = |former: &Holder| {
        former.can_call(&replica, now).is_ok() && former.trusts(&admin, now) && admin.trusts(former, now)
    };
    if former.is_some_and(|former| !fits(&former)) {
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
    let pem = store::bundle(secrets, bundle).filter(|_| replicas.len() >= size);
    let all = pem.and_then(|pem| CertificateInfo::from_pem(CA_FILE, pem).ok()).unwrap_or_default();
    let fingerprints = all.into_iter().map(|authority| authority.fingerprint);
    fingerprints.filter(|it| replicas.iter().all(|replica| replica.authorities.contains(it))).collect()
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
