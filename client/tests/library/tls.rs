//! Tests of the library's TLS connections. A proxy terminates TLS in front of each fake replica.

use std::net::SocketAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::Path;
use std::time::{Duration, SystemTime};

use lockstep_client::tls::{Authority, Certificates, Identity, Pem, Port, Role, ServiceName, Validity};
use lockstep_client::{AdminClient, Client, ClientError, ClientOptions, Health, Routes, WatchOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::fake::{Replica, Service, genesis};

const HOUR: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(60);

fn authority() -> Authority {
    Authority::generate(Validity::starting(SystemTime::now(), HOUR)).unwrap()
}

fn issue(authority: &Authority, identity: &Identity) -> Pem {
    authority.issue_files(identity, &[], Validity::starting(SystemTime::now(), HOUR)).unwrap()
}

fn service(name: &str) -> ServiceName {
    ServiceName::new("shop", name).unwrap()
}

fn writer() -> Identity {
    Identity::client(service("kv"), Role::Write)
}

fn write(directory: &Path, pem: &Pem) {
    pem.files().iter().for_each(|(name, content)| std::fs::write(directory.join(name), content).unwrap());
}

/// Returns an address at which `replica` accepts only TLS.
async fn secure(replica: &Replica, authority: &Authority) -> SocketAddr {
    let certificates = Certificates::from_pem(issue(authority, &Identity::replica(service("kv")))).unwrap();
    let acceptor = TlsAcceptor::from(certificates.current().server_config(Port::Clients));
    let (listener, inner) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), replica.address);
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let accepted = acceptor.accept(socket);
            tokio::spawn(async move {
                copy_bidirectional(&mut accepted.await?, &mut TcpStream::connect(inner).await?).await
            });
        }
    });
    address
}

fn connect(addresses: &[SocketAddr], certificates: Certificates) -> Client {
    let options = ClientOptions::new(addresses.iter().map(ToString::to_string));
    Client::connect(options.with_timeout(TIMEOUT).with_tls(certificates)).unwrap()
}

fn admin(address: SocketAddr, certificates: Certificates) -> AdminClient {
    let routes = Routes::default().with_tls(certificates);
    AdminClient::connect_by(&routes, &address.to_string(), None).unwrap().with_timeout(TIMEOUT)
}

#[test]
fn released_types_keep_their_auto_traits() {
    fn check<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}
    check::<Routes>();
    check::<ClientOptions>();
}

#[tokio::test]
async fn every_connection_uses_tls_and_avoids_a_foreign_replica() {
    let (ca, shared) = (authority(), Service::new(genesis()));
    let replicas = [0, 1].map(|index| Replica::start(&shared, index));
    let (foreign, own) = (secure(&replicas[0], &authority()).await, secure(&replicas[1], &ca).await);
    let certificates = Certificates::from_pem(issue(&ca, &writer())).unwrap();
    let client = connect(&[foreign, own], certificates.clone());

    let value = vec![7; 500_000];
    assert_eq!(client.kv().put("key", value.clone()).await, Ok(1));
    assert_eq!(client.kv().get("key").await.unwrap().unwrap().value, value);
    assert_eq!(client.machine().call_with_key("k", "body").await.unwrap(), "body");
    client.machine().watch(WatchOptions::default()).await.unwrap();
    assert_eq!(admin(own, certificates).health().await, Ok(Health::Serving));
}

#[tokio::test]
async fn admin_error_names_the_cause() {
    let (ca, replica) = (authority(), Replica::start(&Service::new(genesis()), 0));
    let address = secure(&replica, &ca).await;
    let trusted = ca.certificate().as_bytes().to_vec();
    for (address, pem, cause) in [
        (address, issue(&authority(), &writer()), "comes from a CA that is not in ca.crt"),
        (address, Pem { ca: trusted, ..issue(&authority(), &writer()) }, "rejected this certificate"),
        (address, issue(&ca, &Identity::client(service("other"), Role::Admin)), "not for a replica of shop/other"),
        (replica.address, issue(&ca, &writer()), "the replica does not speak TLS"),
    ] {
        let error = admin(address, Certificates::from_pem(pem).unwrap()).status().await.unwrap_err();
        assert!(error.is_tls_failure() && error.to_string().contains(cause), "{cause}: {error}");
        assert_eq!(error.replica_lacks_tls(), address == replica.address, "{error}");
    }
}

#[tokio::test]
async fn closed_connection_is_not_taken_for_a_plaintext_replica() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = admin(listener.local_addr().unwrap(), Certificates::from_pem(issue(&authority(), &writer())).unwrap());
    let close = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.shutdown().await.unwrap();
        let _ = socket.read_to_end(&mut Vec::new()).await;
    };
    let error = tokio::join!(client.status(), close).0.unwrap_err();
    assert!(!error.is_tls_failure() && !error.replica_lacks_tls(), "{error}");
}

#[tokio::test]
async fn rejected_client_fails_early_and_recovers_with_new_files() {
    let (ca, replica) = (authority(), Replica::start(&Service::new(genesis()), 0));
    let directory = tempfile::tempdir().unwrap();
    write(directory.path(), &Pem { ca: ca.certificate().into(), ..issue(&authority(), &writer()) });
    let client = connect(&[secure(&replica, &ca).await], Certificates::from_directory(directory.path()).unwrap());

    let (kv, machine) = (client.kv(), client.machine());
    let watch = machine.watch(WatchOptions::default());
    let (put, get, keyed, watch) = tokio::join!(kv.put("a", "b"), kv.get("a"), machine.call_with_key("k", "b"), watch);
    let (put, keyed) = (put.unwrap_err(), keyed.unwrap_err());
    assert!(matches!(put, ClientError::NeverSent { waited, .. } if waited < TIMEOUT) && keyed.is_certain(), "{put}");
    for error in [put.to_string(), get.unwrap_err().to_string(), keyed.to_string(), watch.unwrap_err().to_string()] {
        assert!(error.contains("rejected this certificate: it comes from an untrusted CA"), "{error}");
    }

    write(directory.path(), &issue(&ca, &writer()));
    // An attempt that has read the old files may still fail one call.
    let version = match kv.put("a", "b").await {
        Err(ClientError::NeverSent { .. }) => kv.put("a", "b").await,
        result => result,
    };
    assert_eq!(version, Ok(1));
}

#[tokio::test]
async fn damaged_files_leave_the_loaded_certificate_in_use() {
    let (ca, replica) = (authority(), Replica::start(&Service::new(genesis()), 0));
    let directory = tempfile::tempdir().unwrap();
    write(directory.path(), &issue(&ca, &writer()));
    let certificates = Certificates::from_directory(directory.path()).unwrap();
    std::fs::write(directory.path().join("tls.key"), "half a key").unwrap();
    assert_eq!(admin(secure(&replica, &ca).await, certificates).health().await, Ok(Health::Serving));
}

#[tokio::test]
async fn builder_keeps_tls_when_routes_follow() {
    let certificates = Certificates::from_pem(issue(&authority(), &writer())).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let routes = Routes::new([("kv.invalid:1".to_owned(), listener.local_addr().unwrap())]).exclusive();
    let _client = Client::builder(["kv.invalid:1"]).tls(certificates).routes(routes).connect().unwrap();
    let first_byte = listener.accept().await.unwrap().0.read_u8().await.unwrap();
    assert_eq!(first_byte, 22, "the type of a TLS handshake record");
}

#[test]
fn assignment_that_discards_certificates_is_logged() {
    let certificates = Certificates::from_pem(issue(&authority(), &writer())).unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let _default =
        tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish());
    for is_kept in [true, false] {
        let mut options = ClientOptions::new(["127.0.0.1:1"]).with_tls(certificates.clone());
        options.routes = if is_kept { options.routes.clone().exclusive() } else { Routes::default() };
        assert_eq!(options.routes.tls().is_some(), is_kept);
        drop(options);
        assert_eq!(std::fs::read_to_string(&log).unwrap().contains("uses plaintext"), !is_kept);
    }
}
