//! Verifies the other end of a connection: first its chain, then its identity.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use thiserror::Error;

use crate::explain::refused;
use crate::identity::{Identity, Principal, ServiceName};
use crate::info::CertificateInfo;
use crate::roots::{Roots, Usage};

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
    pub roots: Arc<Roots>,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Verifies the chain of the end that opened a connection.
    pub fn caller(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Identity, Error> {
        self.roots.verify(Usage::Client, leaf, intermediates, now)?;
        self.holder(leaf)
    }

    /// Verifies the chain of the end that accepted a connection.
    pub fn server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Identity, Error> {
        self.roots.verify(Usage::Server, leaf, intermediates, now)?;
        self.holder(leaf)
    }

    /// Returns the identity in a certificate, if this connection accepts it.
    fn holder(&self, leaf: &CertificateDer<'_>) -> Result<Identity, Error> {
        let found = CertificateInfo::from_der(leaf).and_then(|info| info.identity()).map_err(refused)?;
        let is_accepted_principal = found.principal == Principal::Replica || !self.needs_replica;
        if found.service == self.service && is_accepted_principal {
            return Ok(found);
        }
        Err(refused(WrongHolder { found, service: self.service.clone(), needs_replica: self.needs_replica }))
    }
}

/// Implements the methods that both of rustls's verifier traits have, for a type with the field `algorithms`.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::verify_tls12_signature(message, leaf, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            leaf: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            rustls::crypto::verify_tls13_signature(message, leaf, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}
pub(crate) use verify_signatures;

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

    verify_signatures!();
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

    verify_signatures!();
}
