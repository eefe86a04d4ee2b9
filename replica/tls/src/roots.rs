//! A set of trusted CAs, and the verification of a chain against it.

use std::sync::Arc;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, Error, RootCertStore};

use crate::constraints::Constraints;
use crate::error::TlsError;
use crate::explain::{ConstrainedIntermediate, refused, webpki_error};
use crate::fields::Fields;
use crate::info::parse_certificates;

/// The end of a connection that presents a certificate.
#[derive(Clone, Copy)]
pub(crate) enum Usage {
    Client,
    Server,
}

#[derive(Debug)]
pub(crate) struct Roots {
    certificates: Vec<CertificateDer<'static>>,
    groups: Vec<Group>,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The CAs that have the same [`Constraints`]. Most have none.
#[derive(Debug)]
struct Group {
    constraints: Constraints,
    store: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Roots {
    /// Trusts the certificates in a PEM file. `file` appears in error messages.
    pub fn from_pem(file: &'static str, pem: &[u8], provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let invalid = |problem: String| TlsError::Pem { file, problem };
        let certificates = parse_certificates(file, pem)?;
        let mut stores: Vec<(Constraints, RootCertStore)> = Vec::new();
        for (index, certificate) in certificates.iter().enumerate() {
            let malformed = || invalid(format!("its certificate number {} is malformed", index + 1));
            let mut anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| malformed())?.to_owned();
            // The anchor keeps only the constraints that webpki can check.
            let mut constraints = Constraints::default();
            if let Some(Ok((own, remainder))) = anchor.name_constraints.as_deref().map(Constraints::split) {
                constraints = own;
                anchor.name_constraints = if remainder.is_empty() { None } else { Some(remainder.into()) };
            }
            match stores.iter_mut().find(|(other, _)| *other == constraints) {
                Some((_, store)) => store.roots.push(anchor),
                None => stores.push((constraints, RootCertStore { roots: vec![anchor] })),
            }
        }

        let mut groups = Vec::new();
        for (constraints, store) in stores {
            let store = Arc::new(store);
            let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&store), Arc::clone(provider));
            let clients = builder.build().map_err(|error| invalid(error.to_string()))?;
            groups.push(Group { constraints, store, clients });
        }
        Ok(Roots { certificates, groups, algorithms: provider.signature_verification_algorithms })
    }

    /// Returns true if this very certificate is trusted.
    pub fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|trusted| trusted[..] == certificate[..])
    }

    /// Returns the trusted certificates that can vouch for a server's chain. Constraints are not considered.
    pub fn issuers_of(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Vec<&CertificateDer<'static>> {
        let vouches = |trusted: &CertificateDer<'_>| {
            let (leaf, intermediates) = chain.split_first()?;
            let anchor = webpki::anchor_from_trusted_cert(trusted).ok()?.to_owned();
            let store = RootCertStore { roots: vec![TrustAnchor { name_constraints: None, ..anchor }] };
            let leaf = ParsedCertificate::try_from(leaf).ok()?;
            verify_server_cert_signed_by_trust_anchor(&leaf, &store, intermediates, now, self.algorithms.all).ok()
        };
        self.certificates.iter().filter(|trusted| vouches(trusted).is_some()).collect()
    }

    /// Returns true if one of the trusted certificates vouches both for a server's chain and for a client's.
    pub fn have_same_issuer(
        &self,
        server: &[CertificateDer<'_>],
        client: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let vouches = |trusted: &CertificateDer<'_>| {
            let (leaf, intermediates) = client.split_first()?;
            let anchor = TrustAnchor { name_constraints: None, ..webpki::anchor_from_trusted_cert(trusted).ok()? };
            let leaf = webpki::EndEntityCert::try_from(leaf).ok()?;
            let usage = webpki::KeyUsage::client_auth();
            leaf.verify_for_usage(self.algorithms.all, &[anchor], intermediates, now, usage, None, None).ok().map(drop)
        };
        self.issuers_of(server, now).into_iter().any(|trusted| vouches(trusted).is_some())
    }

    /// Verifies a chain. This does not check whom the certificate names.
    pub fn verify(
        &self,
        usage: Usage,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let mut failure = Error::from(CertificateError::UnknownIssuer);
        for group in &self.groups {
            let verify = |intermediates: &[CertificateDer<'_>]| match usage {
                Usage::Client => group.clients.verify_client_cert(leaf, intermediates, now).map(drop),
                Usage::Server => {
                    let leaf = ParsedCertificate::try_from(leaf)?;
                    let algorithms = self.algorithms.all;
                    verify_server_cert_signed_by_trust_anchor(&leaf, &group.store, intermediates, now, algorithms)
                }
            };
            match verify(intermediates) {
                Ok(()) if group.constraints.is_empty() => return Ok(()),
                Ok(()) => {
                    // The chain may hold certificates that the path does not use, such as the CA's own.
                    let mut allowed = intermediates.to_vec();
                    allowed.retain(|certificate| group.constraints.allow(certificate));
                    if group.constraints.allow(leaf) && verify(&allowed).is_ok() {
                        return Ok(());
                    }
                    failure = refused(webpki::Error::NameConstraintViolation);
                }
                // Any other error says more than "unknown issuer", which every unrelated group reports.
                Err(error) if failure == CertificateError::UnknownIssuer.into() => failure = error,
                Err(_) => {}
            }
        }
        Err(self.refine(failure, intermediates))
    }

    /// Tells a constraint that webpki cannot check from one that is violated.
    fn refine(&self, error: Error, intermediates: &[CertificateDer<'_>]) -> Error {
        if webpki_error(&error) != Some(&webpki::Error::NameConstraintViolation) {
            return error;
        }
        let untrusted = intermediates.iter().filter(|certificate| !self.contains(certificate));
        let mut parsed = untrusted.filter_map(|certificate| Fields::parse(certificate).ok());
        match parsed.find(Constraints::are_in) {
            Some(constrained) => refused(ConstrainedIntermediate(constrained.common_name())),
            None => error,
        }
    }
}
