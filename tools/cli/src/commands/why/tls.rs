//! Derives findings about certificates, plaintext clients and failed handshakes.

use std::time::SystemTime;

use lockstep_client::TlsStatus;

use super::context::Context;
use super::finding::{Finding, Reason, Severity};
use crate::commands::status::tls::{self, Expiry};
use crate::view::Row;

/// The advice for a certificate that no operator renews.
const RENEW: &str = "renew the certificates where they were issued, such as with `lockstep sites` and the same CA, and \
                     apply the Secrets at each site";

/// Returns the findings about the replicas' certificates and ports.
pub fn findings(rows: &[Row], context: &Context) -> Vec<Finding> {
    let now = SystemTime::now();
    let mut found = Vec::new();
    for row in rows {
        let Some(tls) = &row.tls else { continue };
        let name = context.name(row);
        if let Some(finding) = reload(tls, &name, context) {
            found.push(finding);
        }
        if let Some(finding) = expiry(tls, now, &name, row.site.is_some(), context) {
            found.push(finding);
        }
    }
    if let Some(finding) = plaintext(rows, context) {
        found.push(finding);
    }
    found
}

/// Returns the finding for a service none of whose replicas responded, if TLS is the cause.
pub fn refusal(rows: &[Row], context: &Context) -> Option<Finding> {
    let cause = rows.iter().filter(|row| row.is_tls_failure).find_map(|row| row.response.as_ref().err())?;
    let next = match context.has_operator {
        true if cause.contains("expired") => RENEW,
        true => "check --tls if you passed it; otherwise check status.tls and the Secrets that the resource names",
        false => "check --tls (LOCKSTEP_TLS), and the replicas' --tls-dir",
    };
    let message = format!("no replica accepts this command's connection: {cause}");
    Some(Finding::new(Severity::Down, Reason::TlsFailed, &context.service, message, next))
}

/// Returns a finding if a replica cannot use its current certificate files.
fn reload(tls: &TlsStatus, name: &str, context: &Context) -> Option<Finding> {
    let message = tls::reload_error(tls)?;
    let next = match context.has_operator {
        true => "correct the replicas' TLS Secret; no restart is needed",
        false => "correct the files in the replica's --tls-dir; no restart is needed",
    };
    Some(Finding::new(Severity::Wrong, Reason::CertificateNotLoaded, name, message, next))
}

fn expiry(tls: &TlsStatus, now: SystemTime, name: &str, is_site: bool, context: &Context) -> Option<Finding> {
    let (expiry, message) = tls::expiry(tls, now)?;
    let (severity, next) = match (context.has_operator, expiry) {
        (_, Expiry::Past) if is_site => (Severity::Wrong, RENEW),
        (true, Expiry::Soon) if is_site => (Severity::Note, RENEW),
        // A certificate with a short lifetime always expires soon, and its renewal is automatic.
        (true, Expiry::Soon) => (Severity::Note, "check that the operator, or the issuer of your Secrets, renews it"),
        (true, Expiry::Past) => (Severity::Wrong, "check that the operator, or the issuer of your Secrets, is running"),
        (false, _) => (Severity::Wrong, "renew it with `lockstep certificate issue`, or restart `lockstep dev`"),
    };
    Some(Finding::new(severity, Reason::CertificateExpiring, name, message, next))
}

/// Returns a note if any replica that has certificates also accepts clients without one.
fn plaintext(rows: &[Row], context: &Context) -> Option<Finding> {
    let accepting_plaintext = rows.iter().filter_map(|row| row.tls.as_ref()).filter(|tls| !tls.clients_required);
    let open = accepting_plaintext.map(|tls| tls.plaintext_clients).reduce(u64::saturating_add)?;
    let message = format!("the client port also accepts plaintext, which has no roles (open connections: {open})");
    let next = match context.has_operator {
        true => "give every client a certificate, then set spec.tls.clients to Required",
        false => "give every client a certificate, then require TLS with spec.tls.clients or --tls-clients",
    };
    Some(Finding::new(Severity::Note, Reason::PlaintextAccepted, &context.service, message, next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::why::{Diagnosis, of_replicas};
    use crate::fixtures::{context, first, replica, unreachable};

    fn diagnose(has_operator: bool, days_left: u64, change: impl Fn(&mut TlsStatus)) -> Diagnosis {
        let not_after = SystemTime::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_secs() + days_left * 86_400;
        let mut tls = TlsStatus { clients_required: true, not_after, ..TlsStatus::default() };
        change(&mut tls);
        of_replicas(&[1, 2, 3].map(|slot| Row { tls: Some(tls.clone()), ..replica(slot) }), &context(has_operator))
    }

    #[test]
    fn expiry_is_a_problem_unless_the_operator_can_still_renew() {
        assert_eq!(diagnose(true, 8, |_| {}).findings, []);
        first(&diagnose(true, 6, |_| {}), Severity::Note, Reason::CertificateExpiring);
        first(&diagnose(false, 6, |_| {}), Severity::Wrong, Reason::CertificateExpiring);
        first(&diagnose(true, 0, |tls| tls.not_after -= 60), Severity::Wrong, Reason::CertificateExpiring);
    }

    #[test]
    fn site_is_told_how_to_renew_before_and_after_the_expiry() {
        let not_after = SystemTime::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_secs() + 86_400;
        let tls = TlsStatus { clients_required: true, not_after, ..TlsStatus::default() };
        let rows =
            [1, 2, 3].map(|slot| Row { tls: Some(tls.clone()), site: Some(Default::default()), ..replica(slot) });
        assert_eq!(first(&of_replicas(&rows, &context(true)), Severity::Note, Reason::CertificateExpiring).next, RENEW);

        let response = Err("TLS handshake failed: the certificate expired at 2027-01-05T15:00:00Z".to_owned());
        let rows = [Row { is_tls_failure: true, response, ..replica(1) }];
        assert_eq!(first(&of_replicas(&rows, &context(true)), Severity::Down, Reason::TlsFailed).next, RENEW);
    }

    #[test]
    fn reload_error_and_plaintext_are_reported() {
        let diagnosis = diagnose(true, 30, |tls| tls.reload_error = "tls.key is invalid".to_owned());
        let finding = first(&diagnosis, Severity::Wrong, Reason::CertificateNotLoaded);
        assert!(finding.about == "kv-0, kv-1, kv-2" && finding.message.ends_with("tls.key is invalid"), "{finding:?}");
        let diagnosis = diagnose(true, 30, |tls| (tls.clients_required, tls.plaintext_clients) = (false, 2));
        assert!(first(&diagnosis, Severity::Note, Reason::PlaintextAccepted).message.ends_with("connections: 6)"));
    }

    #[test]
    fn failed_handshake_is_not_blamed_on_stopped_replicas() {
        let rows = [unreachable(1), Row { is_tls_failure: true, ..unreachable(2) }];
        assert!(first(&of_replicas(&rows, &context(false)), Severity::Down, Reason::TlsFailed).next.contains("--tls"));
    }
}
