//! Services and Secrets for tests of TLS.

use std::time::SystemTime;

use lockstep_tls::Certificates;

use super::check::Holder;
use super::plan::plan;
use super::store::{Secrets, written};
use crate::model::validate::Service;
use crate::model::validate::tests::{example, service};

/// Returns the example with this value of `spec.tls`.
pub fn with_tls(field: &str) -> Service {
    service(&format!("{}  tls: {field}\n", include_str!("../../../../examples/kv.yaml")))
}

/// Carries out the first planned write, as an operator does that stops right after it. Returns the Secret's name.
pub(super) fn write_one(
    service: &Service,
    secrets: &mut Secrets,
    replicas: &[super::Loaded],
    now: SystemTime,
) -> Option<String> {
    let write = plan(service, secrets, replicas, now).writes.into_iter().next()?;
    secrets.insert(write.secret.clone(), written(service, secrets.get(&write.secret), &write));
    Some(write.secret)
}

/// Returns the Secrets of a service that was created at `now`.
pub fn issued(service: &Service, now: SystemTime) -> Secrets {
    let mut secrets = Secrets::new();
    while write_one(service, &mut secrets, &[], now).is_some() {}
    secrets
}

/// Returns a new admin certificate of the example.
pub fn admin() -> Certificates {
    let holder = Holder::read(&issued(&example(), SystemTime::now())["kv.lockstep-admin"]).expect("usable files");
    Certificates::from_pem(holder.pem).expect("a valid certificate")
}
