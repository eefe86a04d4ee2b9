//! Checks certificates with the features of company CAs. The script `generate` has created them with OpenSSL.

use std::path::Path;
use std::time::{Duration, SystemTime};

use lockstep_tls::{CertificateInfo, Material, Pem, explain};

fn read(file: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/company").join(file)).unwrap()
}

/// Returns the files of a holder that trusts the last `trusted` certificates of its chain.
fn files(name: &str, trusted: usize) -> Pem {
    let chain = read(&format!("{name}.pem"));
    let parts: Vec<_> = chain.split_inclusive("-----END CERTIFICATE-----\n").collect();
    let key = read(if name == "p521-key" { "p521.key" } else { "p256.key" });
    Pem { ca: parts[parts.len() - trusted..].concat().into(), certificate: chain.into(), key: key.into() }
}

fn now() -> SystemTime {
    CertificateInfo::from_pem("", read("uuid.pem").as_bytes()).unwrap()[0].not_before + Duration::from_secs(3600)
}

fn load(pem: &Pem) -> Result<Material, String> {
    let material = Material::new(pem).map_err(|error| error.to_string())?;
    material.check(now()).map_err(|error| error.to_string())?;
    Ok(material)
}

#[track_caller]
fn assert_refused(pem: &Pem, parts: &[&str]) {
    let error = load(pem).map(drop).unwrap_err();
    assert!(parts.iter().all(|part| error.contains(part)), "{error}");
}

#[test]
fn identifiers_from_uuids_are_accepted() {
    let material = load(&files("uuid", 1)).unwrap();
    assert_eq!(material.certificate().hosts, ["kv.svc"]);
    assert_eq!(material.certificate().common_name, "kv");
}

/// etcd takes the last one as the user too.
#[test]
fn last_of_several_common_names_counts() {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "root");
    // rcgen keeps one value for each variant, so the second name needs the bare identifier.
    params.distinguished_name.push(rcgen::DnType::CustomDnType(vec![2, 5, 4, 3]), "app");
    let pem = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
    assert_eq!(CertificateInfo::from_pem("", pem.as_bytes()).unwrap()[0].common_name, "app");
}

#[test]
fn unsupported_features_are_named_with_a_remedy() {
    assert_refused(&files("p521-key", 1), &["uses P-521", "use ECDSA with P-256"]);
    assert_refused(&files("p521-ca", 1), &["a key that uses P-521", "have it signed with P-256"]);
    assert_refused(&files("sha512", 1), &["ECDSA with SHA-512", "have it signed with P-256"]);
    assert_refused(&files("critical", 1), &["critical extension", "marked as not critical"]);
}

#[test]
fn client_learns_the_faults_of_its_own_certificate_without_its_ca() {
    let foreign = |name| Pem { ca: files("permitted", 1).ca, ..files(name, 1) };
    assert_refused(&foreign("sha512-client"), &["ECDSA with SHA-512"]);
    assert_refused(&foreign("server-only-client"), &["lacks the usage client auth"]);
}

#[test]
fn other_end_with_an_unsupported_signature_is_explained() {
    let other = Material::new(&files("sha512", 1)).unwrap();
    let error = explain(&other.verify_server(other.chain(), now()).unwrap_err()).unwrap();
    assert!(error.starts_with("the other end's certificate") && error.contains("ECDSA with SHA-512"), "{error}");
}

#[test]
fn name_constraints_of_a_trusted_ca_are_enforced() {
    load(&files("permitted", 1)).unwrap();
    for name in ["other-subject", "other-namespace", "other-host", "other-issuer", "excluded-uri", "hostless-uri"] {
        let pem = files(name, 1);
        assert_refused(&pem, &["the name constraints of its CA rule out"]);
        // An unconstrained CA in the same file lifts nothing.
        let ca = [files("uuid", 1).ca, pem.ca.clone()].concat();
        assert_refused(&Pem { ca, ..pem }, &["the name constraints of its CA rule out"]);
    }
}

#[test]
fn intermediate_with_name_constraints_works_once_it_is_trusted() {
    assert_refused(&files("below-intermediate", 1), &["CA \"Issuing\"", "add that CA's certificate to ca.crt"]);
    load(&files("below-intermediate", 2)).unwrap();
}

#[test]
fn ca_with_a_new_key_is_named_and_works_beside_the_old_one() {
    let (pem, old) = (files("uuid", 1), files("sha512", 1).ca);
    assert_refused(&Pem { ca: old.clone(), ..pem.clone() }, &["another key than the CA of that name"]);
    load(&Pem { ca: [old, pem.ca.clone()].concat(), ..pem }).unwrap();
}

#[test]
fn damaged_certificates_never_panic() {
    for name in ["uuid", "permitted"] {
        let material = load(&files(name, 1)).unwrap();
        let leaf = material.chain()[0].to_vec();
        for index in 0..leaf.len() {
            assert!(CertificateInfo::from_der(&leaf[..index]).is_err());
            let mut chain = material.chain().to_vec();
            let mut damaged = leaf.clone();
            damaged[index] ^= 0x81;
            let _ = CertificateInfo::from_der(&damaged);
            chain[0] = damaged.into();
            assert!(explain(&material.verify_server(&chain, now()).unwrap_err()).is_some());
        }
    }
}
