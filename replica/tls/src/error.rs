//! Errors in certificate files.

use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use thiserror::Error;

use crate::algorithms::HOLDER_KEYS;
use crate::explain::{explain_certificate, timestamp};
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
    /// The key belongs to another certificate.
    #[error("{KEY_FILE} is not a usable key for {CERTIFICATE_FILE}: it belongs to another certificate")]
    Key(rustls::Error),
    /// The certificate has expired.
    #[error("the certificate expired at {}", timestamp(*.0))]
    Expired(SystemTime),
    /// The certificate is not valid yet.
    #[error("the certificate is not valid before {}; check this machine's clock", timestamp(*.0))]
    NotYetValid(SystemTime),
    /// A replica's peers would reject its certificate.
    #[error("the certificate is not valid for a replica: {}", explain_certificate(.0, CA_FILE))]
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
    /// The key has an unsupported type or size, or is damaged. The field names the certificate's key algorithm.
    #[error("{KEY_FILE} is not a supported key (the certificate uses {0}); use {HOLDER_KEYS}")]
    UnsupportedKey(String),
    /// Every replica would reject the certificate, whichever CAs it trusts.
    #[error("the certificate is not acceptable: {}", explain_certificate(.0, CA_FILE))]
    Unacceptable(rustls::Error),
}
