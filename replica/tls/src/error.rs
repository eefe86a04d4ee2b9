//! Errors in certificate files, and explanations of failed handshakes.

use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use rustls::{AlertDescription, CertificateError};
use thiserror::Error;

use crate::identity::{Identity, IdentityError};
use crate::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};

/// The reason why certificates cannot be used or issued.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file does not have the expected PEM sections.
    #[error("{file} is invalid: {problem}")]
    Pem {
        /// The name of the file.
        file: &'static str,
        /// What is wrong with it.
        problem: String,
    },
    /// A certificate is not valid X.509.
    #[error("a certificate is malformed: {0}")]
    Malformed(String),
    /// A certificate has no identity, or several.
    #[error("the certificate needs exactly one URI of the form lockstep://NAMESPACE/NAME/ROLE, but has {0}")]
    Uris(usize),
    /// A certificate's URI is invalid.
    #[error("the certificate's URI is invalid: {0}")]
    Identity(#[from] IdentityError),
    /// The key is unsupported, or belongs to another certificate.
    #[error("{KEY_FILE} is not a usable key for {CERTIFICATE_FILE}: {0}")]
    Key(rustls::Error),
    /// The certificate has expired.
    #[error("the certificate expired at {}", timestamp(*.0))]
    Expired(SystemTime),
    /// The certificate is not valid yet.
    #[error("the certificate is not valid before {}; check this machine's clock", timestamp(*.0))]
    NotYetValid(SystemTime),
    /// A replica's peers would reject its certificate.
    #[error("a replica's certificate must be valid under {CA_FILE} for both server auth and client auth: {0}")]
    Unverified(rustls::Error),
    /// The new files belong to another service or kind of holder.
    #[error("the new certificate is for {new}, but the one in use is for {old}")]
    OtherHolder {
        /// The identity in use.
        old: Box<Identity>,
        /// The identity in the new files.
        new: Box<Identity>,
    },
    /// A certificate cannot be issued.
    #[error("cannot issue a certificate: {0}")]
    Issue(String),
}

fn timestamp(time: SystemTime) -> String {
    jiff::Timestamp::try_from(time).map_or_else(|_| format!("{time:?}"), |time| time.to_string())
}

/// Explains an error if a TLS failure is among its causes. In TLS 1.3, a client learns that its certificate was
/// rejected only from the first read after the handshake, so pass the errors of requests too.
pub fn explain(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some(explain_rustls(error));
        }
        // `io::Error::source` skips the error that it wraps.
        let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        cause = wrapped.map(|wrapped| wrapped as _).or_else(|| error.source());
    }
    None
}

fn explain_rustls(error: &rustls::Error) -> String {
    let rejected = |reason: &str| format!("the other end rejected this certificate: {reason}");
    match error {
        rustls::Error::AlertReceived(alert) => match alert {
            AlertDescription::CertificateExpired => rejected("it has expired or is not valid yet"),
            AlertDescription::UnknownCA | AlertDescription::DecryptError => rejected("it comes from an untrusted CA"),
            AlertDescription::UnsupportedCertificate => rejected("it lacks the usage client auth"),
            AlertDescription::CertificateUnknown => rejected("it is for another service or another role"),
            _ => format!("the other end aborted the TLS handshake: {alert:?}"),
        },
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            format!("the other end's certificate comes from a CA that is not in {CA_FILE}")
        }
        rustls::Error::InvalidCertificate(CertificateError::Other(error)) => {
            format!("the other end's certificate is not acceptable: {error}")
        }
        rustls::Error::InvalidCertificate(error) => format!("the other end's certificate is invalid: {error}"),
        rustls::Error::NoCertificatesPresented => "the other end presented no certificate".to_owned(),
        rustls::Error::InvalidMessage(_) => "the other end does not speak TLS".to_owned(),
        error => format!("TLS failed: {error}"),
    }
}
