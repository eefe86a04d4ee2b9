//! Reads, caches and writes the Secrets that hold a service's certificates.
//!
//! The operator has no permission to watch Secrets, and a service can have dozens. They are therefore read at an
//! interval, and always before a write.
//!
//! Certificates share the lifetime of the resource, not that of the volumes. Nothing on a volume depends on the CA, so
//! a resource that adopts volumes can start with a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant, SystemTime};

use futures::future::try_join_all;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::ResourceExt;
use kube::api::{Api, Patch, PatchParams, PostParams};
use lockstep_api::reason::Reason;
use lockstep_api::resource::{BundleKind, ReplicatedService, TrustBundle};
use lockstep_tls::{CA_FILE, Certificates};
use serde_json::json;

use super::check::Holder;
use super::plan::{Loaded, Plan, Write, plan};
use super::verified::Verified;
use crate::build;
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::cluster::{read, report};
use crate::model::object::{CERTIFICATE, Kind, MANAGER, Ownership, annotation};
use crate::model::problem::{self, Problem};
use crate::model::validate::Service;

/// The interval between reads while nothing is wrong.
const STEADY_READ_INTERVAL: Duration = Duration::from_secs(60);
/// The interval otherwise. A pod that does not start may be waiting for a deleted Secret.
const READ_INTERVAL: Duration = Duration::from_secs(3);
/// The number of Secrets that are read at the same time.
const CONCURRENT_READS: usize = 8;
/// The rounds of writes in one reconcile. The recovery from a lost CA needs four.
const ROUNDS_MAX: usize = 6;

/// The existing Secrets, by name. A trust bundle is among them in the form that [`bundle_entry`] gives it.
pub type Secrets = BTreeMap<String, Secret>;
/// The entries of a Secret.
pub type Entries = BTreeMap<&'static str, Vec<u8>>;

/// Returns an entry of a Secret.
pub fn entry<'a>(secret: &'a Secret, name: &str) -> Result<&'a [u8], String> {
    let bytes = secret.data.as_ref().and_then(|data| data.get(name)).filter(|bytes| !bytes.0.is_empty());
    bytes.map(|bytes| &bytes.0[..]).ok_or_else(|| format!("it has no entry {name}"))
}

/// Returns a bundle as an element of [`Secrets`]. Its name contains spaces, so it is not that of a real Secret.
pub fn bundle_entry(bundle: &TrustBundle, pem: Vec<u8>) -> (String, Secret) {
    (bundle.to_string(), Secret { data: Some([(CA_FILE.to_owned(), ByteString(pem))].into()), ..Secret::default() })
}

/// Returns the contents of a bundle, if it exists and is not empty.
pub fn bundle<'a>(secrets: &'a Secrets, bundle: &TrustBundle) -> Option<&'a [u8]> {
    entry(secrets.get(&bundle.to_string())?, CA_FILE).ok()
}

/// Classifies a Secret. One that the resource owns for another purpose is foreign, so it is never overwritten.
pub fn ownership(service: &Service, secret: &Secret) -> Ownership {
    match Ownership::of(service, &secret.metadata) {
        Ownership::Ours | Ownership::Orphan if annotation(&secret.metadata, CERTIFICATE).is_none() => {
            Ownership::Foreign
        }
        ownership => ownership,
    }
}

/// Returns the Secret as it is after `write`.
pub fn written(service: &Service, existing: Option<&Secret>, write: &Write) -> Secret {
    let mut secret = existing.cloned().unwrap_or_else(|| build::certificate_secret(service, &write.secret));
    secret.owner_references_mut().retain(|owner| owner.uid != service.owner.uid);
    secret.owner_references_mut().push(service.owner.clone());
    let entries = write.entries.iter().map(|(name, bytes)| ((*name).to_owned(), ByteString(bytes.clone())));
    secret.data.get_or_insert_default().extend(entries);
    secret
}

/// The cached Secrets of one service.
#[derive(Default)]
pub struct Store {
    secrets: Secrets,
    /// The time of the last read, and the generation of the spec that named the Secrets.
    read: Option<(Instant, Option<i64>)>,
    /// True if the last read was part of the current reconcile.
    is_fresh: bool,
    is_steady: bool,
    /// The last usable admin certificate. It outlasts a Secret that is deleted or damaged.
    admin: Option<Certificates>,
    /// True if `admin` was chosen among the present Secrets.
    is_admin_current: bool,
    pub(super) verified: Option<Verified>,
}

impl Store {
    /// Reads the Secrets if that is due, and returns the certificate for the operator's calls.
    pub async fn refresh(&mut self, context: &Context, service: &Service) -> Result<Option<Certificates>, Error> {
        let interval = if self.is_steady { STEADY_READ_INTERVAL } else { READ_INTERVAL };
        let is_read_due = match self.read {
            Some((time, generation)) => generation != service.generation || time.elapsed() >= interval,
            None => true,
        };
        self.is_fresh = false;
        if is_read_due {
            self.read(context, service).await?;
        }

        let now = SystemTime::now();
        if self.is_admin_current && self.verified.as_ref().is_some_and(|verified| verified.covers(service, now)) {
            return Ok(self.admin.clone());
        }
        self.is_admin_current = true;
        self.verified = None;

        // The Secret in use comes before that of the spec, because it works with the running pods.
        let identity = service.tls.admin_identity();
        let usable =
            |name, bundle: Option<&TrustBundle>| Holder::usable(&self.secrets, name, bundle, &identity, now).ok();
        let in_use = admin_in_use(service).and_then(|name| usable(name, bundle_in_use(service)));
        let holder = in_use.or_else(|| usable(&service.tls.admin_secret, service.tls.trust_bundle.as_ref()));
        if let Some(holder) = holder
            && let Ok(certificates) = Certificates::from_pem(holder.pem)
        {
            self.admin = Some(certificates);
        }
        Ok(self.admin.clone())
    }

    /// Returns the Secrets as they were last read or written.
    pub fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Records whether the next read can wait.
    pub fn set_steady(&mut self, is_steady: bool) {
        self.is_steady = is_steady;
    }

    /// Replaces the cache with the Secrets and bundles that the spec names, and those that are still in use.
    async fn read(&mut self, context: &Context, service: &Service) -> Result<(), Error> {
        let ca = service.tls.is_issuer.then_some(&service.tls.ca_secret);
        let names: BTreeSet<&String> = service.tls.holder_secrets().chain(ca).chain(admin_in_use(service)).collect();
        let mut secrets = Secrets::new();
        for names in Vec::from_iter(names).chunks(CONCURRENT_READS) {
            let found = try_join_all(names.iter().map(|name| read::secret(context, service, name))).await?;
            for (name, secret) in names.iter().zip(found) {
                let Some(mut secret) = secret else { continue };
                secret.metadata.managed_fields = None;
                secrets.insert((*name).clone(), *secret);
            }
        }
        let mut bundles = Vec::from_iter(service.tls.trust_bundle.iter().chain(bundle_in_use(service)));
        bundles.dedup();
        for bundle in bundles {
            if let Some(pem) = read_bundle(context, service, bundle).await? {
                let (name, secret) = bundle_entry(bundle, pem);
                secrets.insert(name, secret);
            }
        }

        if self.secrets != secrets {
            self.is_admin_current = false;
        }
        self.secrets = secrets;
        self.read = Some((Instant::now(), service.generation));
        self.is_fresh = true;
        Ok(())
    }

    /// Carries out plans until one has no writes, and returns that one. A failed write becomes one of its problems, so
    /// that the service is still managed.
    pub(super) async fn issue(
        &mut self,
        context: &Context,
        resource: &ReplicatedService,
        service: &Service,
        replicas: &[Loaded],
    ) -> Result<Plan, Error> {
        let next = |secrets: &Secrets| plan(service, secrets, replicas, SystemTime::now());
        let mut plan = next(&self.secrets);
        // The cache is good enough to find that nothing is needed, but not to write from.
        if !plan.writes.is_empty() && !self.is_fresh {
            self.read(context, service).await?;
            plan = next(&self.secrets);
        }
        for _ in 0..ROUNDS_MAX {
            if plan.writes.is_empty() {
                break;
            }
            let failure = self.write_all(context, resource, service, &plan.writes).await?;
            plan = next(&self.secrets);
            if let Some(failure) = failure {
                let message = problem::quoted(&failure.to_string());
                plan.problems.insert(0, Problem { reason: Reason::ActionFailed, message });
                break;
            }
        }
        Ok(plan)
    }

    /// Tries every write, and returns the first failure. Only a conflict is an error.
    async fn write_all(
        &mut self,
        context: &Context,
        resource: &ReplicatedService,
        service: &Service,
        writes: &[Write],
    ) -> Result<Option<Error>, Error> {
        debug_assert!(self.is_fresh, "a reconcile must read the Secrets before it writes one");
        let mut failure = None;
        let mut holders = vec![];
        for write in writes {
            match (self.write(context, service, write).await, write.change) {
                (Ok(()), Some(change)) => {
                    let note = format!("Secret {}: {change}", write.secret);
                    report::routine(context, resource, Reason::AuthorityChanged, &note).await;
                }
                (Ok(()), None) => holders.push(write.secret.as_str()),
                (Err(error), _) => {
                    // The cache may differ from the cluster, so the next reconcile reads again.
                    self.read = None;
                    if error.is_conflict() {
                        return Err(error);
                    }
                    failure.get_or_insert(error);
                }
            }
        }
        if !holders.is_empty() {
            let note = format!("wrote the certificates in {}", holders.join(", "));
            report::routine(context, resource, Reason::CertificatesIssued, &note).await;
        }
        Ok(failure)
    }

    /// Fails with a conflict if the Secret has been created or changed since it was read.
    async fn write(&mut self, context: &Context, service: &Service, write: &Write) -> Result<(), Error> {
        let api: Api<Secret> = Api::namespaced(context.client.clone(), &service.namespace);
        let name = &write.secret;
        let field_manager = Some(MANAGER.to_owned());
        let mut secret = written(service, self.secrets.get(name), write);
        context.metrics.count_write(Kind::Secret);
        let stored = if self.secrets.contains_key(name) {
            let metadata =
                json!({"resourceVersion": secret.resource_version(), "ownerReferences": secret.owner_references()});
            let patch = Patch::Merge(json!({"metadata": metadata, "data": secret.data}));
            api.patch(name, &PatchParams { field_manager, ..Default::default() }, &patch).await
        } else {
            api.create(&PostParams { field_manager, ..Default::default() }, &secret).await
        };
        let stored = stored.map_err(Error::kube(&format!("failed to write Secret {name}")))?;
        secret.metadata.resource_version = stored.metadata.resource_version;
        self.secrets.insert(name.clone(), secret);
        self.is_admin_current = false;
        Ok(())
    }
}

async fn read_bundle(context: &Context, service: &Service, bundle: &TrustBundle) -> Result<Option<Vec<u8>>, Error> {
    Ok(if bundle.kind == BundleKind::Secret {
        read::secret(context, service, &bundle.name).await?.and_then(|secret| bundle.in_secret(&secret))
    } else {
        read::get::<ConfigMap>(context, service, &bundle.name).await?.and_then(|map| bundle.in_config_map(&map))
    })
}

/// Returns the admin Secret that works with the running pods. It lags behind the spec until new Secrets are accepted.
pub fn admin_in_use(service: &Service) -> Option<&String> {
    service.status.tls.as_ref()?.admin_secret.as_ref()
}

/// Returns the trust bundle that goes with [`admin_in_use`].
pub fn bundle_in_use(service: &Service) -> Option<&TrustBundle> {
    service.status.tls.as_ref()?.trust_bundle.as_ref()
}

/// Omits the keys.
impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("secrets", &self.secrets.keys()).finish_non_exhaustive()
    }
}
