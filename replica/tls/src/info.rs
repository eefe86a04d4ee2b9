//! Reads the fields of a certificate that Lockstep uses. Nothing here verifies it.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use sha2::{Digest, Sha256};

use crate::error::TlsError;
use crate::fields::{Fields, Name};
use crate::identity::{Identity, SCHEME};

/// A description of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateInfo {
    /// The SHA-256 of the certificate, in hexadecimal.
    pub fingerprint: String,
    /// The start of its validity.
    pub not_before: SystemTime,
    /// The end of its validity.
    pub not_after: SystemTime,
    /// The DNS names and IP addresses for which it is valid.
    pub hosts: Vec<String>,
    /// The common name of the subject, which a state machine sees as the name of its caller. It may be empty.
    pub common_name: String,
    uris: Vec<String>,
}

impl CertificateInfo {
    /// Describes a DER-encoded certificate.
    ///
    /// # Errors
    /// The certificate is malformed.
    pub fn from_der(der: &[u8]) -> Result<Self, TlsError> {
        let fields = Fields::parse(der).map_err(malformed)?;
        let names = fields.names().map_err(malformed)?;
        let uri = |name: &Name<'_>| match name {
            Name::Uri(uri) if uri.starts_with(SCHEME) => Some((*uri).to_owned()),
            _ => None,
        };
        Ok(CertificateInfo {
            fingerprint: hex::encode(Sha256::digest(der)),
            not_before: fields.validity.not_before.to_system_time(),
            not_after: fields.validity.not_after.to_system_time(),
            hosts: names.iter().filter_map(host).collect(),
            common_name: fields.common_name(),
            uris: names.iter().filter_map(uri).collect(),
        })
    }

    /// Describes the certificates in a PEM file, in order. `file` appears in error messages.
    ///
    /// # Errors
    /// The file has no certificate, or a malformed one.
    pub fn from_pem(file: &'static str, pem: &[u8]) -> Result<Vec<Self>, TlsError> {
        parse_certificates(file, pem)?.iter().map(|der| Self::from_der(der)).collect()
    }

    /// Returns the identity of the holder.
    ///
    /// # Errors
    /// The certificate does not have exactly one valid `lockstep://` URI.
    pub fn identity(&self) -> Result<Identity, TlsError> {
        match &self.uris[..] {
            [uri] => Ok(uri.parse()?),
            uris => Err(TlsError::Uris(uris.len())),
        }
    }

    /// Checks that the certificate is valid at `now`.
    ///
    /// # Errors
    /// It has expired or is not valid yet.
    pub fn check_time(&self, now: SystemTime) -> Result<(), TlsError> {
        if now < self.not_before {
            return Err(TlsError::NotYetValid(self.not_before));
        }
        if now > self.not_after { Err(TlsError::Expired(self.not_after)) } else { Ok(()) }
    }
}

pub(crate) fn malformed(error: x509_cert::der::Error) -> TlsError {
    TlsError::Malformed(error.to_string())
}

fn host(name: &Name<'_>) -> Option<String> {
    match name {
        Name::Dns(name) => Some((*name).to_owned()),
        Name::Address(address) => {
            let v4 = <[u8; 4]>::try_from(*address).map(std::net::IpAddr::from);
            let v6 = <[u8; 16]>::try_from(*address).map(std::net::IpAddr::from);
            v4.or(v6).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

/// Returns the certificates in a PEM file. There is at least one.
pub(crate) fn parse_certificates(file: &'static str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let invalid = |problem: String| TlsError::Pem { file, problem };
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&plain_text(pem))
        .collect::<Result<_, _>>()
        .map_err(|error| invalid(error.to_string()))?;
    if certificates.is_empty() { Err(invalid("it contains no PEM certificate".to_owned())) } else { Ok(certificates) }
}

/// Converts UTF-16, which Windows tools write, to UTF-8, and removes byte order marks. A bundle that was concatenated
/// from several files can have one before each certificate.
pub(crate) fn plain_text(pem: &[u8]) -> Vec<u8> {
    let utf16 = |decode_unit: fn([u8; 2]) -> u16| {
        let (pairs, _) = pem.as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(decode_unit).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match pem {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8_lossy(pem).into_owned(),
    };
    text.replace('\u{feff}', "").into_bytes()
}
