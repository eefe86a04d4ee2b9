//! A certificate authority for one service.
//!
//! Holders load new files at different times, so a rotation must keep old and new certificates compatible in both
//! directions. The old CA therefore [cross-signs](Authority::cross_sign) the new one. A holder with new files trusts
//! both CAs, and presents the cross-signed certificate in its chain, which a holder with old files accepts. Once all
//! holders have new files, the old CA can be dropped.

use std::fmt;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use sha2::{Digest, Sha256};

use crate::error::TlsError;
use crate::identity::{Identity, Principal};
use crate::info::{CertificateInfo, parse_certificates};
use crate::material::Pem;
use crate::{CERTIFICATE_FILE, KEY_FILE};

/// The time during which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Validity {
    /// The start.
    pub not_before: SystemTime,
    /// The end.
    pub not_after: SystemTime,
}

impl Validity {
    /// The time by which a certificate is backdated, so that a machine with a slower clock accepts it at once.
    pub const BACKDATING: Duration = Duration::from_secs(300);

    /// Returns the validity of a certificate that is issued at `now`.
    pub fn starting(now: SystemTime, lifetime: Duration) -> Self {
        Validity { not_before: now - Self::BACKDATING, not_after: now + lifetime }
    }
}

/// A new certificate and its key, in PEM.
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// A CA certificate and its key. New keys use ECDSA with P-256, which every TLS library supports.
pub struct Authority {
    key: KeyPair,
    certificate: String,
    info: CertificateInfo,
}

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn generate(validity: Validity) -> Result<Self, TlsError> {
        let key = new_key()?;
        let certificate = authority_params(&key, validity).self_signed(&key).map_err(failed)?;
        Ok(Authority { info: CertificateInfo::from_der(certificate.der())?, certificate: certificate.pem(), key })
    }

    /// Loads a CA that [`Self::generate`] has created.
    ///
    /// # Errors
    /// The input is malformed, or is not such a CA.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, TlsError> {
        let invalid_key = |problem: String| TlsError::Pem { file: KEY_FILE, problem };
        let key = KeyPair::from_pem(key).map_err(|error| invalid_key(error.to_string()))?;
        let der = parse_certificates(CERTIFICATE_FILE, certificate.as_bytes())?.swap_remove(0);
        // The issuer's name is derived from the key, so another CA's certificates would not verify.
        let name = common_name(&key);
        if !der.windows(name.len()).any(|window| window == name.as_bytes()) {
            return Err(invalid_key("it is not the key of this CA, or Lockstep did not create the CA".to_owned()));
        }
        Ok(Authority { info: CertificateInfo::from_der(&der)?, certificate: certificate.to_owned(), key })
    }

    /// Returns the CA's certificate in PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the CA's private key in PEM.
    pub fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// Describes the CA's certificate.
    pub fn info(&self) -> &CertificateInfo {
        &self.info
    }

    /// Issues a certificate with a new key. It ends no later than the CA's. `hosts` are the DNS names and IP addresses
    /// of a replica, which clients other than Lockstep's check.
    ///
    /// # Errors
    /// A host name is invalid.
    pub fn issue(&self, identity: &Identity, hosts: &[String], validity: Validity) -> Result<Issued, TlsError> {
        self.issue_named(identity.service.name(), identity, hosts, validity)
    }

    /// Like [`Self::issue`], with a common name other than the service's. A state machine sees it as its caller's name.
    ///
    /// # Errors
    /// A host name is invalid.
    pub fn issue_named(
        &self,
        common_name: &str,
        identity: &Identity,
        hosts: &[String],
        validity: Validity,
    ) -> Result<Issued, TlsError> {
        let mut params = CertificateParams::new(hosts).map_err(failed)?;
        params.subject_alt_names.push(SanType::URI(identity.to_string().try_into().map_err(failed)?));
        params.distinguished_name = name(common_name);
        params.not_before = validity.not_before.into();
        params.not_after = validity.not_after.min(self.info.not_after).into();
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.principal == Principal::Replica {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = new_key()?;
        Ok(Issued { certificate: self.sign(params, &key)?, key: key.serialize_pem() })
    }

    /// Like [`Self::issue`], and returns all three files of a holder that trusts only this CA.
    ///
    /// # Errors
    /// A host name is invalid.
    pub fn issue_files(&self, identity: &Identity, hosts: &[String], validity: Validity) -> Result<Pem, TlsError> {
        let Issued { certificate, key } = self.issue(identity, hosts, validity)?;
        Ok(Pem { certificate: certificate.into(), key: key.into(), ca: self.certificate.clone().into() })
    }

    /// Returns an intermediate certificate, in PEM, with which this CA vouches for its successor.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn cross_sign(&self, successor: &Authority) -> Result<String, TlsError> {
        self.sign(successor.params(), &successor.key)
    }

    fn sign(&self, mut params: CertificateParams, subject: &KeyPair) -> Result<String, TlsError> {
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::new(self.params(), &self.key);
        let certificate = params.signed_by(subject, &issuer).map_err(failed)?;
        Ok(certificate.pem())
    }

    fn params(&self) -> CertificateParams {
        authority_params(&self.key, Validity { not_before: self.info.not_before, not_after: self.info.not_after })
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("fingerprint", &self.info.fingerprint).finish_non_exhaustive()
    }
}

fn authority_params(key: &KeyPair, validity: Validity) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name(&common_name(key));
    params.not_before = validity.not_before.into();
    params.not_after = validity.not_after.into();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// rcgen's default is P-384, for which ring is more than ten times slower.
fn new_key() -> Result<KeyPair, TlsError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

/// Returns a name that differs for every CA. Some TLS libraries look up an issuer by its name alone.
fn common_name(key: &KeyPair) -> String {
    format!("Lockstep CA {}", hex::encode(&Sha256::digest(key.public_key_raw())[..8]))
}

fn name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn failed(error: rcgen::Error) -> TlsError {
    TlsError::Issue(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Material;

    #[test]
    fn authority_with_a_p384_key_issues_and_vouches_for_p256_keys() {
        let (now, key) = (SystemTime::now(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap());
        let validity = Validity::starting(now, Duration::from_secs(60));
        let certificate = authority_params(&key, validity).self_signed(&key).unwrap().pem();
        let old = Authority::from_pem(&certificate, &key.serialize_pem()).unwrap();
        let new = Authority::generate(validity).unwrap();
        assert_eq!(new.key.algorithm(), &PKCS_ECDSA_P256_SHA256);
        let identity = Identity::replica(crate::ServiceName::new("apps", "kv").unwrap());
        for (issuer, intermediate) in [(&old, String::new()), (&new, old.cross_sign(&new).unwrap())] {
            let Issued { certificate, key } = issuer.issue_named("kv", &identity, &[], validity).unwrap();
            assert_eq!(KeyPair::from_pem(&key).unwrap().algorithm(), &PKCS_ECDSA_P256_SHA256);
            let pem = Pem {
                certificate: (certificate + &intermediate).into(),
                key: key.into(),
                ca: old.certificate().into(),
            };
            Material::new(&pem).unwrap().check(now).unwrap();
        }
    }
}
