//! Admits etcd's clients, whose certificates know nothing of Lockstep.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::error::TlsError;
use crate::info::CertificateInfo;
use crate::roots::Usage;
use crate::verify::{Verifier, verify_signatures};

/// The callers without an [`Identity`](crate::Identity) that a port accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Guests {
    /// Those that present no certificate.
    pub without_certificate: bool,
    /// Those with a certificate from a trusted CA that has no identity. That of another service is still refused.
    pub without_identity: bool,
}

/// Accepts the certificates of one service, and its guests.
#[derive(Debug)]
pub(crate) struct GuestVerifier {
    holders: Arc<Verifier>,
    guests: Guests,
    algorithms: WebPkiSupportedAlgorithms,
}

impl GuestVerifier {
    pub fn new(holders: &Arc<Verifier>, guests: Guests) -> Self {
        GuestVerifier { holders: Arc::clone(holders), guests, algorithms: holders.algorithms }
    }
}

impl ClientCertVerifier for GuestVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.guests.without_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.holders.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let identity = || CertificateInfo::from_der(leaf).and_then(|info| info.identity());
        if self.guests.without_identity && matches!(identity(), Err(TlsError::Uris(0))) {
            self.holders.roots.verify(Usage::Client, leaf, intermediates, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        self.holders.verify_client_cert(leaf, intermediates, now)
    }

    verify_signatures!();
}
