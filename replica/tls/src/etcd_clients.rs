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

/// Accepts the certificates of one service, and the anonymous clients that `anonymous` allows.
#[derive(Debug)]
pub(crate) struct EtcdClientVerifier {
    holders: Arc<Verifier>,
    anonymous: Guests,
    algorithms: WebPkiSupportedAlgorithms,
}

impl EtcdClientVerifier {
    pub fn new(holders: &Arc<Verifier>, anonymous: Guests) -> Self {
        EtcdClientVerifier { holders: Arc::clone(holders), anonymous, algorithms: holders.algorithms }
    }
}

impl ClientCertVerifier for EtcdClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.anonymous.without_certificate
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
        if self.anonymous.without_identity && matches!(identity(), Err(TlsError::Uris(0))) {
            self.holders.roots.verify(Usage::Client, leaf, intermediates, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        self.holders.verify_client_cert(leaf, intermediates, now)
    }

    verify_signatures!();
}
