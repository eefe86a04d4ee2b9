//! Decides whether a service may use a claim or a Secret that its spec names.
//!
//! Whoever edits the resource chooses the image and the addresses, and so can obtain whatever its pods mount. An object
//! must therefore consent with a label, which only those who may change it can set. One that does not exist is not
//! mounted either, because it could appear without the label.
//!
//! A `ReplicatedServiceBackup` has another author than the service, so its bucket needs the consent of the service.
//! That author could otherwise send the data, the credentials or the service's token to any address.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{DELIVERY_FOR_LABEL, Restore, RestorePhase, S3Store, Store, consent_label};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::model::code::Source;
use crate::model::problem::Problem;
use crate::model::validate::Service;

/// An object that needs to consent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shared<'a> {
    Claim(&'a str),
    Secret(&'a str),
}

impl<'a> Shared<'a> {
    /// Returns the claim or the credentials of a store. A role needs neither.
    pub fn of_store(store: &'a Store) -> Option<Self> {
        if let Some(volume) = &store.volume {
            return Some(Shared::Claim(&volume.claim_name));
        }
        let s3 = store.s3.as_ref()?;
        if s3.workload_identity.is_some() {
            return None;
        }
        Some(Shared::Secret(&s3.credentials_secret))
    }

    /// Returns the object from which a restore reads.
    pub fn of_restore(restore: &'a Restore) -> Option<Self> {
        match &restore.volume {
            Some(volume) => Some(Shared::Claim(&volume.claim_name)),
            None => Shared::of_store(restore.store.as_ref()?),
        }
    }

    /// Returns the command that gives the consent.
    pub fn command(self, service: &Service) -> String {
        format!("kubectl label {self} {}=true -n {}", consent_label(&service.name), service.namespace)
    }

    /// Returns the problem of an object that cannot be used. It does not tell the cases apart, so that it reveals
    /// nothing about other people's objects.
    pub fn problem(self, service: &Service) -> Problem {
        let message = format!(
            "{self} is missing, or does not allow this service to use it; create it, and run: {}",
            self.command(service)
        );
        Problem { reason: Reason::ConsentMissing, message }
    }

    /// Returns true if the object needs no label.
    pub fn is_exempt(self, service: &Service) -> bool {
        exemptions(service).contains(&self.to_string())
    }
}

/// Formats the object as kubectl does.
impl fmt::Display for Shared<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Shared::Claim(name) => write!(f, "pvc/{name}"),
            Shared::Secret(name) => write!(f, "secret/{name}"),
        }
    }
}

/// Returns true if an object has a label that lets the service with this name use it.
pub fn is_given(service: &str, object: &ObjectMeta) -> bool {
    let label = |key: &str| object.labels.as_ref()?.get(key).map(String::as_str);
    label(&consent_label(service)) == Some("true") || label(DELIVERY_FOR_LABEL) == Some(service)
}

/// Returns the objects that the service uses for backups, a restore and its code. Those of destinations are left out,
/// because they have always needed a label.
pub fn in_use(service: &Service) -> Vec<Shared<'_>> {
    let mut objects = Vec::new();
    if let Some(settings) = &service.backup
        && let Some(store) = Shared::of_store(&settings.store)
    {
        objects.push(store);
    }

    let restore_phase = service.status.restore.as_ref().map(|status| status.phase);
    let has_restore_ended = matches!(restore_phase, Some(RestorePhase::Completed | RestorePhase::Refused));
    if !has_restore_ended
        && let Some(source) = service.restore.as_ref().and_then(Shared::of_restore)
        && !objects.contains(&source)
    {
        objects.push(source);
    }

    if let Some(Source::Oci(oci)) = service.code.as_ref().and_then(|code| code.source.as_ref())
        && let Some(pull_secret) = &oci.pull_secret
    {
        objects.push(Shared::Secret(pull_secret));
    }
    objects
}

/// Returns true if an earlier release wrote the status. This one never writes a genesis without `status.consent`.
pub fn is_upgraded(service: &Service) -> bool {
    service.status.consent.is_none() && service.status.genesis.is_some()
}

/// Returns the objects and buckets that need no consent.
pub fn exemptions(service: &Service) -> Vec<String> {
    match &service.status.consent {
        Some(consent) => consent.exempt.clone(),
        None if is_upgraded(service) => in_use(service).iter().map(ToString::to_string).collect(),
        None => vec![],
    }
}

/// Identifies a bucket together with all its settings except the prefix.
pub fn bucket_id(bucket: &S3Store) -> String {
    let mut bucket = bucket.clone();
    bucket.prefix = None;
    let digest = Sha256::digest(json!(bucket).to_string());
    format!("bucket/{}/{}", bucket.bucket, hex::encode(&digest[..16]))
}

/// Returns true if the spec lets a backup write to `bucket`.
pub fn is_listed(service: &Service, bucket: &S3Store) -> bool {
    let own = service.backup.as_ref().and_then(|settings| settings.store.s3.as_ref());
    own.into_iter().chain(&service.backup_buckets).any(|listed| bucket_id(listed) == bucket_id(bucket))
}
