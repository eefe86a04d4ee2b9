//! Explains why a certificate or a handshake was refused.
//!
//! No text contains the current time, so a caller can recognize a repeated error, and can put it into a status.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::{UnixTime, alg_id};
use rustls::{AlertDescription, CertificateError, Error, ExtendedKeyPurpose, OtherError};

use crate::CA_FILE;
use crate::algorithms::{SIGNATURES, name};

/// A chain has constraints that can be checked only for a trusted CA. The field is that CA's common name.
#[derive(Debug, thiserror::Error)]
#[error("the intermediate CA {0:?} has name constraints on URIs or directory names")]
pub(crate) struct ConstrainedIntermediate(pub String);

/// Wraps a reason in the error that a verifier returns.
pub(crate) fn refused(reason: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(reason))).into()
}

/// Returns an error of webpki for which rustls has no variant.
pub(crate) fn webpki_error(error: &Error) -> Option<&webpki::Error> {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return None };
    other.0.downcast_ref()
}

/// The starts of the explanations in which one end has refused the other's certificate.
const OURS_REJECTED: &str = "the other end rejected this certificate";
const THEIRS: &str = "the other end's certificate";

/// Returns true if a message includes an [explanation](explain) that one end has refused the other's certificate. It is
/// for the released errors that keep only the text of their cause.
pub fn is_certificate_refusal(message: &str) -> bool {
    message.contains(OURS_REJECTED) || message.contains(THEIRS)
}

/// Explains an error if a TLS failure is among its causes. In TLS 1.3, a client learns that its certificate was
/// rejected only from the first read after the handshake, so pass the errors of requests too.
pub fn explain(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let rejected = |reason: &str| format!("{OURS_REJECTED}: {reason}");
    Some(match tls_cause(error)? {
        Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateExpired => rejected("it has expired or is not valid yet"),
            AlertDescription::UnknownCA => rejected("it comes from an untrusted CA"),
            AlertDescription::DecryptError => {
                rejected("it comes from an untrusted CA, or from one whose key is new or has an unsupported type")
            }
            AlertDescription::UnsupportedCertificate => rejected("it lacks the usage client auth"),
            AlertDescription::CertificateUnknown => {
                rejected("a constraint of its CA rules it out, or it is for another service or another role")
            }
            _ => format!("the other end aborted the TLS handshake: {alert:?}"),
        },
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            format!("{THEIRS} comes from a CA that is not in {CA_FILE}")
        }
        error @ Error::InvalidCertificate(_) => {
            format!("{THEIRS} is invalid: {}", explain_certificate(error, CA_FILE))
        }
        Error::NoCertificatesPresented => "the other end presented no certificate".to_owned(),
        Error::InvalidMessage(_) => "the other end does not speak TLS".to_owned(),
        error => format!("TLS failed: {error}"),
    })
}

/// Returns the TLS failure among the causes of an error.
pub(crate) fn tls_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref() {
            return Some(error);
        }
        // `io::Error::source` skips the error that it wraps.
        let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        cause = match wrapped {
            Some(wrapped) => Some(wrapped),
            None => error.source(),
        };
    }
    None
}

/// Returns the cause of a failed verification and its remedy, as a sentence about "it", the certificate. `trusted`
/// names the file or the setting that holds the trusted CAs.
pub fn explain_certificate(error: &Error, trusted: &str) -> String {
    use CertificateError as E;
    let Error::InvalidCertificate(cause) = error else { return error.to_string() };
    let unsupported =
        |what: String| format!("its chain has {what}, which is not supported; have it signed with {SIGNATURES}");
    match cause {
        E::UnknownIssuer => {
            format!("its CA is not in {trusted}, or an intermediate certificate is missing from its chain")
        }
        E::BadSignature => changed_key(trusted),
        E::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. } => {
            unsupported(format!("a signature that uses {}", name(signature_algorithm_id)))
        }
        E::UnsupportedSignatureAlgorithmForPublicKeyContext { public_key_algorithm_id: key, .. } => {
            let supported = [alg_id::ECDSA_P256, alg_id::ECDSA_P384, alg_id::ED25519, alg_id::RSA_ENCRYPTION];
            if supported.iter().any(|algorithm| **algorithm == **key) {
                changed_key(trusted)
            } else {
                unsupported(format!("a key that uses {}", name(key)))
            }
        }
        E::ExpiredContext { not_after, .. } => format!("it or an intermediate CA expired at {}", time(*not_after)),
        E::NotValidYetContext { not_before, .. } => {
            format!("it or an intermediate CA is not valid before {}; check the clocks", time(*not_before))
        }
        E::InvalidPurposeContext { required, .. } => {
            let usage = if *required == ExtendedKeyPurpose::ServerAuth { "server auth" } else { "client auth" };
            format!("it or an intermediate CA lacks the usage {usage}")
        }
        E::NotValidForNameContext { expected, .. } => {
            format!("{} is not among its subject alternative names; a common name does not count", expected.to_str())
        }
        E::BadEncoding => "it is malformed".to_owned(),
        E::Other(other) => match (webpki_error(error), other.0.downcast_ref::<ConstrainedIntermediate>()) {
            (Some(error), _) => explain_webpki(error),
            (_, Some(cause)) => format!("{cause}; add that CA's certificate to {trusted}"),
            _ => other.to_string(),
        },
        other => other.to_string(),
    }
}

fn changed_key(trusted: &str) -> String {
    format!(
        "its CA has another key than the CA of that name in {trusted}, or an RSA key below 2048 bits; if the key has \
         changed, add the new CA certificate"
    )
}

fn explain_webpki(error: &webpki::Error) -> String {
    use webpki::Error as E;
    let text = match error {
        E::CaUsedAsEndEntity => "it is a CA certificate; have it issued with CA:FALSE",
        E::EndEntityUsedAsCa => "its issuer's certificate lacks CA:TRUE",
        E::PathLenConstraintViolated => "its chain is longer than one of its CAs allows",
        E::NameConstraintViolation => "the name constraints of its CA rule out its subject or an alternative name",
        E::UnsupportedCriticalExtension => {
            "its chain has a critical extension that is not supported; have the extension marked as not critical"
        }
        E::UnsupportedCertVersion => {
            "its chain has a certificate without extensions (X.509 version 1); have it issued as version 3"
        }
        other => return format!("its chain fails the check {other}"),
    };
    text.to_owned()
}

fn time(time: UnixTime) -> String {
    timestamp(UNIX_EPOCH + Duration::from_secs(time.as_secs()))
}

pub(crate) fn timestamp(time: SystemTime) -> String {
    jiff::Timestamp::try_from(time).map_or_else(|_| format!("{time:?}"), |time| time.to_string())
}
