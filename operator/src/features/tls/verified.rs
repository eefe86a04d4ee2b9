//! Remembers that a service's certificates need no work, so that a reconcile need not verify their signatures again.
//!
//! Only that result is remembered. During a rotation or a problem, every reconcile examines the certificates.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use lockstep_api::resource::TlsStatus;
use lockstep_tls::{CA_FILE, CERTIFICATE_FILE, CertificateInfo};

use super::plan::{Loaded, Plan, renewal};
use super::store::{Secrets, entry};
use crate::model::observed::tls::Seen;
use crate::model::tls_settings::Settings;
use crate::model::validate::Service;

/// A certificate is still accepted during the second in which it expires.
const PRECISION: Duration = Duration::from_secs(1);

/// Everything that the result depends on, apart from the Secrets. The store drops it when those change.
pub struct Verified {
    settings: Settings,
    status: Option<TlsStatus>,
    seen: Seen,
    replicas: Vec<Loaded>,
    /// It ends when the next certificate is due for renewal or expires.
    period: Range<SystemTime>,
    generation: Option<i64>,
}

impl Verified {
    /// Returns `None` if `plan` has work left.
    pub fn new(
        service: &Service,
        secrets: &Secrets,
        seen: &Seen,
        replicas: Vec<Loaded>,
        plan: &Plan,
        now: SystemTime,
    ) -> Option<Self> {
        if !plan.writes.is_empty() || !plan.problems.is_empty() || plan.hold_cause.is_some() || plan.rotation.is_some()
        {
            return None;
        }
        let files = secrets.values().flat_map(|secret| [CERTIFICATE_FILE, CA_FILE].map(|file| entry(secret, file)));
        let certificates = files.filter_map(|pem| CertificateInfo::from_pem(CA_FILE, pem.ok()?).ok()).flatten();
        let deadlines = certificates.flat_map(|certificate| [renewal(&certificate), certificate.not_after]);
        let end = deadlines.filter(|time| *time + PRECISION > now).min()?;
        let settings = service.tls.clone();
        let status = service.status.tls.clone();
        Some(Verified { settings, status, seen: seen.clone(), replicas, period: now..end, generation: plan.generation })
    }

    /// Returns true if the admin certificate that was chosen then is still the right one.
    pub fn covers(&self, service: &Service, now: SystemTime) -> bool {
        self.period.contains(&now) && self.settings == service.tls && self.status == service.status.tls
    }

    /// Returns the same plan again, if nothing has changed.
    pub fn plan(&self, service: &Service, seen: &Seen, replicas: &[Loaded], now: SystemTime) -> Option<Plan> {
        let is_same = self.covers(service, now) && self.seen == *seen && self.replicas == replicas;
        is_same.then(|| Plan { generation: self.generation, is_verified: true, ..Plan::default() })
    }
}
