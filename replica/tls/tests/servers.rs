//! Checks which certificates of other programs' servers are accepted.

use lockstep_tls::ServerTrust;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;

/// Returns the parameters that `openssl req -x509` uses by default, with an address.
fn openssl_default() -> CertificateParams {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn self_signed(change: impl FnOnce(&mut CertificateParams)) -> Certificate {
    let mut params = openssl_default();
    change(&mut params);
    params.self_signed(&KeyPair::generate().unwrap()).unwrap()
}

fn verify(trusted: &str, presented: &Certificate, host: &str) -> Result<(), String> {
    let trust = ServerTrust::from_pem("the file", trusted.as_bytes()).unwrap().and_system();
    let verified = trust.verify_server_cert(presented.der(), &[], &host.try_into().unwrap(), &[], UnixTime::now());
    verified.map(drop).map_err(|error| ServerTrust::explain(&std::io::Error::other(error), "the file").unwrap())
}

#[track_caller]
fn assert_fails(result: Result<(), String>, message: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(message), "{error}");
}

#[test]
fn self_signed_certificate_is_accepted_only_by_exact_match() {
    let (own, other) = (self_signed(|_| ()), self_signed(|_| ()));
    let saved_on_windows = format!("\u{feff}{}\u{feff}{}", other.pem(), own.pem().trim()).replace('\n', "\r\n");
    assert_eq!(verify(&saved_on_windows, &own, "127.0.0.1"), Ok(()));
    assert_fails(verify(&other.pem(), &own, "127.0.0.1"), "to trust it, add it to the file");
}

#[test]
fn trusted_certificate_still_needs_its_name_validity_and_usage() {
    let check = |certificate: Certificate, host| verify(&certificate.pem(), &certificate, host);
    assert_fails(check(self_signed(|_| ()), "127.0.0.2"), "127.0.0.2 is not among its subject alternative names");
    let expired = self_signed(|params| params.not_after = date_time_ymd(2001, 1, 1));
    assert_fails(check(expired, "127.0.0.1"), "expired at 2001-01-01");
    let future = self_signed(|params| params.not_before = date_time_ymd(3001, 1, 1));
    assert_fails(check(future, "127.0.0.1"), "not valid before 3001-01-01");
    let client = self_signed(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);
    assert_fails(check(client, "127.0.0.1"), "lacks the usage server auth");
}

#[test]
fn issued_certificate_needs_its_ca_and_its_name() {
    let ca = CertifiedIssuer::self_signed(openssl_default(), KeyPair::generate().unwrap()).unwrap();
    let params = CertificateParams::new(["store.example".to_owned()]).unwrap();
    let leaf = params.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap();
    assert_eq!(verify(&ca.pem(), &leaf, "store.example"), Ok(()));
    assert_fails(verify(&ca.pem(), &leaf, "other.example"), "other.example is not among");
    let other = self_signed(|params| params.distinguished_name.push(rcgen::DnType::CommonName, "Other"));
    assert_fails(verify(&other.pem(), &leaf, "store.example"), "its CA is not in the file");
}
