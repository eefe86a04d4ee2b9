//! Warns of the end of the certificates that the status does not list: those of the CAs and of the clients.

use std::time::{Duration, SystemTime};

use lockstep_tls::{CertificateInfo, Material};
use lockstep_wire::{Warning, WarningKind};

/// The longest notice. A certificate is renewed after two thirds of its lifetime, so it gets at most the last sixth.
const NOTICE_MAX: Duration = Duration::from_hours(30 * 24);

/// Returns the time from which the renewal of a certificate is overdue.
pub(super) fn overdue_at(info: &CertificateInfo) -> SystemTime {
    let lifetime = info.not_after.duration_since(info.not_before).unwrap_or_default();
    let notice = (lifetime / 6).min(NOTICE_MAX);
    info.not_after - notice
}

/// Returns the warning about the trusted or intermediate CA that ends first, among the overdue ones.
pub(super) fn of_authorities(material: &Material, now: SystemTime) -> Option<Warning> {
    let intermediates = material.chain().iter().skip(1).filter_map(|der| CertificateInfo::from_der(der).ok());
    // Renewing a certificate in time does not help if its intermediate CA ends no later.
    let cuts_short = |info: &CertificateInfo| {
        info.not_after <= material.certificate().not_after && now + NOTICE_MAX >= info.not_after
    };
    let intermediates = intermediates.filter(|info| now >= overdue_at(info) || cuts_short(info));
    let trusted = material.authorities().iter().filter(|info| now >= overdue_at(info)).cloned();
    let first = trusted.chain(intermediates).min_by_key(|info| info.not_after)?;
    Some(warning(WarningKind::Authority, &format!("CA {:.12}", first.fingerprint), &first, now))
}

/// Returns the warning about a client's certificate, if its renewal is overdue.
pub(super) fn of_client(info: &CertificateInfo, now: SystemTime) -> Option<Warning> {
    if now < overdue_at(info) {
        return None;
    }
    // The identity would show the client's prefixes to every other client.
    let holder = format!("a client (SHA-256 {:.12})", info.fingerprint);
    Some(warning(WarningKind::ClientCertificate, &holder, info, now))
}

fn warning(kind: WarningKind, holder: &str, info: &CertificateInfo, now: SystemTime) -> Warning {
    let end = match info.not_after.duration_since(now) {
        Ok(left) => format!("expires within {} h", left.as_secs() / 3600 + 1),
        Err(_) => "has expired".to_owned(),
    };
    Warning::new(kind, now > info.not_after, format!("the certificate of {holder} {end}"))
}

#[cfg(test)]
mod tests {
    use lockstep_tls::{Authority, Identity, Pem, ServiceName, Validity};

    use super::*;

    #[test]
    fn new_intermediate_is_reported_if_it_ends_soon_and_does_not_outlast_the_certificate() {
        let now = SystemTime::now();
        let days = |count: u64| Validity::starting(now, Duration::from_hours(24 * count));
        let root = Authority::generate(days(3650)).unwrap();
        let warns = |(issuer_days, own_days)| {
            let issuer = Authority::generate(days(issuer_days)).unwrap();
            let identity = Identity::replica(ServiceName::new("test", "kv").unwrap());
            let Pem { certificate, key, .. } = issuer.issue_files(&identity, &[], days(own_days)).unwrap();
            let certificate = [certificate, root.cross_sign(&issuer).unwrap().into()].concat();
            let material = Material::new(&Pem { certificate, key, ca: root.certificate().into() }).unwrap();
            of_authorities(&material, now).is_some()
        };
        assert_eq!([(1, 90), (60, 90), (2, 1)].map(warns), [true, false, false]);
    }
}
