//! Runs TLS handshakes in memory between holders of good and bad certificates.

use std::time::{Duration, SystemTime};

use lockstep_tls::{Authority, Certificates, Identity, Material, Pem, Port, Validity, explain};
use rustls::{ClientConnection, Connection, ServerConnection};

const DAY: Duration = Duration::from_secs(86_400);

fn today() -> Validity {
    Validity::starting(SystemTime::now(), DAY)
}

fn authority() -> Authority {
    Authority::generate(Validity::starting(SystemTime::now(), 10 * DAY)).unwrap()
}

fn files_valid(authority: &Authority, path: &str, validity: Validity) -> Pem {
    let identity: Identity = format!("lockstep://shop/{path}").parse().unwrap();
    authority.issue_files(&identity, &[], validity).unwrap()
}

fn files(authority: &Authority, path: &str) -> Pem {
    files_valid(authority, path, today())
}

/// Returns the client's explanation if the handshake fails.
fn handshake(client: &Pem, server: &Pem, port: Port) -> Result<(), String> {
    let client = ClientConnection::new(Material::new(client).unwrap().client_config(), "any".try_into().unwrap());
    let server = ServerConnection::new(Material::new(server).unwrap().server_config(port));
    let (mut client, mut server) = (Connection::from(client.unwrap()), Connection::from(server.unwrap()));
    let deliver = |from: &mut Connection, to: &mut Connection| {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            to.read_tls(&mut rest).unwrap();
            to.process_new_packets()?;
        }
        Ok::<_, rustls::Error>(())
    };
    while client.is_handshaking() || server.is_handshaking() {
        // The server's error reaches the client as an alert.
        let _ = deliver(&mut client, &mut server);
        deliver(&mut server, &mut client).map_err(|error| explain(&std::io::Error::other(error)).unwrap())?;
    }
    Ok(())
}

#[track_caller]
fn assert_fails(result: Result<impl std::fmt::Debug, impl ToString>, message: &str) {
    let error = result.map_err(|error| error.to_string()).unwrap_err();
    assert!(error.contains(message), "{error}");
}

#[test]
fn only_replicas_act_as_peers_and_servers() {
    let ca = authority();
    let (replica, admin) = (files(&ca, "kv/replica"), files(&ca, "kv/admin"));
    assert_eq!(handshake(&admin, &replica, Port::Clients), Ok(()));
    assert_eq!(handshake(&replica, &replica, Port::Peers), Ok(()));
    assert_fails(handshake(&admin, &replica, Port::Peers), "another service or another role");
    assert_fails(handshake(&replica, &admin, Port::Peers), "the other end's certificate is invalid");
}

#[test]
fn certificate_is_useless_at_another_service_of_the_same_ca() {
    let ca = authority();
    let (kv, other) = (files(&ca, "kv/replica"), files(&ca, "other/admin"));
    assert_fails(handshake(&other, &kv, Port::Clients), "not for a replica of shop/other");
    // A client that does not check the server is still refused.
    let chain = [rustls::pki_types::pem::PemObject::from_pem_slice(&other.certificate).unwrap()];
    let verified = Material::new(&kv).unwrap().verify_caller(Port::Clients, &chain, SystemTime::now());
    assert_fails(verified.map_err(|error| explain(&error).unwrap()), "not for a client of shop/kv");
}

#[test]
fn foreign_expired_and_future_certificates_are_refused() {
    let (ca, now) = (authority(), SystemTime::now());
    let replica = files(&ca, "kv/replica");
    let foreign = files(&authority(), "kv/admin");
    assert_fails(handshake(&foreign, &replica, Port::Clients), "a CA that is not in ca.crt");
    assert_fails(handshake(&Pem { ca: replica.ca.clone(), ..foreign }, &replica, Port::Clients), "untrusted CA");
    for (start, message) in [(now - 2 * DAY, "expired at"), (now + DAY, "not valid before")] {
        let client = files_valid(&ca, "kv/read", Validity::starting(start, DAY));
        assert_fails(handshake(&client, &replica, Port::Clients), "has expired or is not valid yet");
        assert_fails(Certificates::from_pem(client), message);
    }
}

#[test]
fn neighbouring_stages_of_a_rotation_accept_each_other() {
    let (old, new) = (authority(), authority());
    let new = Authority::from_pem(new.certificate(), &new.key()).unwrap();
    let (before, after) = (files(&old, "kv/replica"), files(&new, "kv/replica"));
    let during = Pem {
        certificate: [&after.certificate[..], old.cross_sign(&new).unwrap().as_bytes()].concat(),
        ca: [&after.ca[..], &before.ca[..]].concat(),
        ..after.clone()
    };
    for (client, server) in [(&before, &during), (&during, &before), (&during, &after), (&after, &during)] {
        assert_eq!(handshake(client, server, Port::Peers), Ok(()));
    }
    assert_fails(handshake(&Pem { ca: during.ca, ..before }, &after, Port::Peers), "untrusted CA");
    assert_fails(Authority::from_pem(old.certificate(), &new.key()), "not the key of this CA");
}

#[test]
fn reload_keeps_the_old_certificates_until_the_new_ones_are_usable() {
    let (ca, directory) = (authority(), tempfile::tempdir().unwrap());
    let write =
        |pem: &Pem| pem.files().map(|(file, bytes)| std::fs::write(directory.path().join(file), bytes).unwrap());
    let (first, second) = (files(&ca, "kv/replica"), files(&ca, "kv/replica"));
    write(&first);
    let certificates = Certificates::from_directory(directory.path()).unwrap();
    let fingerprint = || certificates.current().certificate().fingerprint.clone();
    let original = fingerprint();
    assert!(!certificates.reload().unwrap());

    for (pem, message) in [
        (Pem { key: first.key.clone(), ..second.clone() }, "not a usable key"),
        (Pem { ca: Vec::new(), ..second.clone() }, "ca.crt is invalid"),
        (Pem { ca: authority().certificate().into(), ..second.clone() }, "its CA is not in ca.crt"),
        (files(&ca, "other/replica"), "the one in use is for lockstep://shop/kv/replica"),
        (files(&ca, "kv/admin"), "the one in use is for lockstep://shop/kv/replica"),
    ] {
        write(&pem);
        assert_fails(certificates.reload(), message);
        assert_eq!(fingerprint(), original);
    }

    let windows = |pem: &[u8]| format!("\u{feff}{}", String::from_utf8_lossy(pem).trim().replace('\n', "\r\n")).into();
    write(&Pem { certificate: windows(&second.certificate), key: windows(&second.key), ca: windows(&second.ca) });
    assert!(certificates.reload().unwrap());
    assert_ne!(fingerprint(), original);

    for unit_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        let utf16 =
            |pem: &[u8]| [0xfeff].into_iter().chain(pem.iter().copied().map(u16::from)).flat_map(unit_bytes).collect();
        write(&Pem { certificate: utf16(&first.certificate), key: utf16(&first.key), ca: utf16(&first.ca) });
        assert!(certificates.reload().unwrap());
        assert_eq!(fingerprint(), original);
    }
}

#[test]
fn replica_tells_its_own_ca_from_the_others_that_it_trusts() {
    let (own, other) = (authority(), authority());
    let mut replica = files(&own, "kv/replica");
    replica.ca.extend(files(&other, "kv/replica").ca);
    let (replica, now) = (Material::new(&replica).unwrap(), SystemTime::now());
    for (authority, is_own) in [(&own, true), (&other, false)] {
        let admin = Material::new(&files(authority, "kv/admin")).unwrap();
        replica.verify_caller(Port::Clients, admin.chain(), now).unwrap();
        assert_eq!(replica.is_from_own_ca(admin.chain(), now), is_own);
    }
}
