//! Verifies the other end of a connection: first its chain, then its identity.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};
use thiserror::Error;

use crate::identity::{Identity, Principal, ServiceName};
use crate::info::CertificateInfo;

/// A certificate is valid, but not for this connection.
#[derive(Debug, Error)]
#[error("it is for {found}, and not for {} of {service}", if *needs_replica { "a replica" } else { "a client" })]
struct WrongHolder {
    found: Identity,
    service: ServiceName,
    needs_replica: bool,
}

/// Accepts the certificates of one service.
#[derive(Clone, Debug)]
pub(crate) struct Verifier {
    pub service: ServiceName,
    /// Whether the other end must be a replica.
    pub needs_replica: bool,
    pub roots: Arc<RootCertStore>,
    pub algorithms: WebPkiSupportedAlgorithms,
    /// Verifies the chains of clients, and all handshake signatures.
    pub webpki: Arc<dyn ClientCertVerifier>,
}

impl Verifier {
    /// Verifies the chain of the end that opened a connection.
    pub fn caller(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Identity, Error> {
        self.webpki.verify_client_cert(leaf, intermediates, now)?;
        self.holder(leaf)
    }

    /// Verifies the chain of the end that accepted a connection.
    pub fn server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Identity, Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        self.holder(leaf)
    }

    fn holder(&self, leaf: &CertificateDer<'_>) -> Result<Identity, Error> {
        let found = CertificateInfo::from_der(leaf).and_then(|info| info.identity()).map_err(unacceptable)?;
        if found.service == self.service && (found.principal == Principal::Replica || !self.needs_replica) {
            return Ok(found);
        }
        Err(unacceptable(WrongHolder { found, service: self.service.clone(), needs_replica: self.needs_replica }))
    }
}

fn unacceptable(reason: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(reason))).into()
}

/// Implements the methods that both of rustls's verifier traits have.
macro_rules! verify_signatures_with_webpki {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.webpki.verify_tls12_signature(message, leaf, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.webpki.verify_tls13_signature(message, leaf, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.webpki.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.server(leaf, intermediates, now).map(|_| ServerCertVerified::assertion())
    }

    verify_signatures_with_webpki!();
}

impl ClientCertVerifier for Verifier {
    /// Gives no hints. With them, some clients withhold a certificate from another CA, which hides the real error.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.caller(leaf, intermediates, now).map(|_| ClientCertVerified::assertion())
    }

    verify_signatures_with_webpki!();
}
