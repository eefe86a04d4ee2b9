//! The condition SecurityWarning. It affects no other condition, because the service works as its spec asks.

use std::collections::BTreeMap;

use lockstep_api::reason::Reason;
use lockstep_api::resource::{ConsentStatus, S3Store, Status, TlsLevel};
use lockstep_types::FaultModel;

use crate::cluster::namespace::Cluster;
use crate::conditions::{Draft, Report, SECURITY_WARNING};
use crate::model::consent::{self, Shared};
use crate::model::object::Object;
use crate::model::observed::Observed;
use crate::model::problem::Problem;
use crate::model::validate::Service;

/// The service's use of objects that have not consented.
#[derive(Debug, Default)]
pub struct Findings {
    consent: ConsentStatus,
    warnings: Vec<Problem>,
}

/// Ends each exemption that consent has replaced. A service without exemptions causes no request.
///
/// An exemption outlives a change of the spec, so that the change can be reverted.
pub async fn step(cluster: &Cluster<'_>) -> Findings {
    let service = cluster.service;
    let mut warnings = vec![];
    let mut exempt = consent::exemptions(service);
    let is_upgraded = consent::is_upgraded(service);
    let backups = if is_upgraded || !exempt.is_empty() { cluster.backups().await.unwrap_or_default() } else { vec![] };
    let stores = || backups.iter().filter_map(|backup| backup.spec.store.as_ref());

    let mut objects = consent::in_use(service);
    objects.extend(stores().filter_map(Shared::of_store));
    let objects: BTreeMap<String, Shared<'_>> =
        objects.into_iter().map(|object| (object.to_string(), object)).collect();
    let buckets = stores().filter_map(|store| store.s3.as_ref());
    let buckets: BTreeMap<String, &S3Store> = buckets.map(|bucket| (consent::bucket_id(bucket), bucket)).collect();
    // The first reconcile after an upgrade exempts everything that the service already uses.
    if is_upgraded {
        exempt = objects.keys().chain(buckets.keys()).cloned().collect();
    }

    let mut kept = vec![];
    for id in exempt {
        if let Some(object) = objects.get(&id) {
            // A failed read keeps the exemption.
            let found = cluster.shared(*object).await.ok().flatten();
            if found.is_some_and(|metadata| consent::is_given(&service.name, &metadata)) {
                continue;
            }
            warnings.push(format!(
                "{object} has not allowed this service to use it, which a recreated resource would need; run: {}",
                object.command(service)
            ));
        } else if let Some(bucket) = buckets.get(&id) {
            if consent::is_listed(service, bucket) {
                continue;
            }
            warnings.push(format!("backups use the bucket {}; add it to spec.backupBuckets", bucket.bucket));
        }
        kept.push(id);
    }
    let warnings = warnings.into_iter().map(|message| Problem { reason: Reason::ConsentMissing, message }).collect();
    let mut findings = Findings { warnings, ..Findings::default() };
    findings.consent.exempt = kept;
    findings
}

/// This must follow the report of `status.tls`.
impl Report for Findings {
    fn write(&self, Draft { service, observed, status, list, .. }: &mut Draft<'_>) {
        status.consent = Some(self.consent.clone());
        for Problem { reason, message } in exposure(service, observed, status).iter().chain(&self.warnings) {
            if list.holds(SECURITY_WARNING) {
                list.amend(SECURITY_WARNING, None, message);
            } else {
                list.push(SECURITY_WARNING, true, *reason, message);
            }
        }
    }
}

/// Warns if the client Service can be reached from outside the cluster, and clients need no certificate.
fn exposure(service: &Service, observed: &Observed, status: &Status) -> Option<Problem> {
    let found = match observed.objects.iter().find(|(key, _)| key.is_client_service_of(&service.name)) {
        Some((_, Object::Service(found))) => found.spec.as_ref(),
        _ => None,
    };
    // Both the spec and the existing Service count, because they differ until the change is applied.
    let mut types = service.network.type_.iter().chain(found.and_then(|spec| spec.type_.as_ref()));
    let has_external_ip = found.and_then(|spec| spec.external_ips.as_ref()).is_some_and(|ips| !ips.is_empty());
    let way = match types.find(|type_| *type_ != "ClusterIP") {
        Some(type_) => format!("the type {type_}"),
        None if has_external_ip => "an external IP address".to_owned(),
        None => return None,
    };

    let is_required = status.tls.as_ref().is_none_or(|tls| tls.clients == TlsLevel::Required);
    let gap = match service.fault_model {
        // Every request needs the signature of an authorized key.
        FaultModel::Byzantine => return None,
        _ if !service.tls.clients_required => "set spec.tls.clients to Required",
        _ if !is_required => "this lasts until all pods require TLS",
        // The replicas do not report whether etcd's authentication is enabled.
        _ if service.etcd.client_certificate_optional == Some(true) => {
            "remove spec.etcd.clientCertificateOptional, unless you have enabled etcd's users"
        }
        _ => return None,
    };
    let message =
        format!("Service {} has {way}, and clients need no certificate to read and write; {gap}", service.name);
    Some(Problem { reason: Reason::ExposedWithoutAuthentication, message })
}
