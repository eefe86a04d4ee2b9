//! Helpers for services that have certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use lockstep_client::{Client, ClientOptions};
use lockstep_tls::{Authority, CertificateInfo, Certificates, Grant, Identity, Pem, Role, ServiceName, Validity};
use tonic::transport::Channel;

use crate::service::{Replica, Service, TIMEOUT, channel, eventually};

pub const HOUR: Duration = Duration::from_secs(3600);

/// Returns the name of all test services.
pub fn service_name() -> ServiceName {
    ServiceName::new("test", "kv").expect("a valid name")
}

/// A certificate authority.
pub struct Ca(pub Authority);

impl Ca {
    pub fn new() -> Self {
        Ca(Authority::generate(Validity::starting(SystemTime::now(), 24 * HOUR)).expect("generate a CA"))
    }

    pub fn issue(&self, identity: &Identity, validity: Validity) -> Pem {
        self.0.issue_files(identity, &[], validity).expect("issue a certificate")
    }

    pub fn replica_files(&self) -> Pem {
        self.issue(&Identity::replica(service_name()), Validity::starting(SystemTime::now(), HOUR))
    }

    pub fn client_files(&self, grant: impl Into<Grant>) -> Pem {
        self.issue(&Identity::client(service_name(), grant), Validity::starting(SystemTime::now(), HOUR))
    }

    /// Returns credentials for [`Replica::credentials`] or [`crate::service::channel`].
    pub fn client(&self, grant: impl Into<Grant>) -> Certificates {
        Certificates::from_pem(self.client_files(grant)).expect("a valid certificate")
    }

    /// Returns credentials whose identity ends in `holder`, such as `replica` or `write?prefix=a/`.
    pub fn holder(&self, holder: &str) -> Certificates {
        let identity = format!("lockstep://{}/{holder}", service_name()).parse().expect("an identity");
        let files = self.issue(&identity, Validity::starting(SystemTime::now(), HOUR));
        Certificates::from_pem(files).expect("a valid certificate")
    }

    pub fn channel(&self, holder: &str, replica: &Replica) -> Channel {
        channel(replica.client_address(), Some(self.holder(holder)))
    }

    pub fn options(&self, holder: &str, service: &Service) -> ClientOptions {
        let options = ClientOptions::new(service.replicas.iter().map(Replica::client_address));
        options.with_timeout(TIMEOUT).with_tls(self.holder(holder))
    }

    pub fn library(&self, holder: &str, service: &Service) -> Client {
        Client::connect(self.options(holder, service)).expect("valid options")
    }

    /// Gives a replica certificates from its next start, and makes the test connect to it as an admin.
    pub fn equip(&self, replica: &mut Replica) {
        install(&tls_dir(replica), &self.replica_files());
        replica.option(&format!("--tls-dir={}", tls_dir(replica).display()));
        replica.credentials = Some(self.client(Role::Admin));
    }

    /// Starts replicas that have certificates and these options, but no genesis.
    pub fn start(&self, count: usize, options: &[&str]) -> Service {
        let mut service = Service::stopped(count);
        for replica in &mut service.replicas {
            self.equip(replica);
            options.iter().for_each(|option| replica.option(option));
            replica.start();
        }
        service
    }

    /// Like [`Self::start`], and bootstraps a key-value service.
    pub async fn bootstrapped(&self, count: usize, options: &[&str]) -> Service {
        let mut service = self.start(count, options);
        service.bootstrap().await;
        service.leader().await;
        service
    }
}

/// Starts a service with this state machine and a new CA. Its client port also accepts plaintext.
pub async fn with_machine(count: usize, machine: &str) -> (Ca, Service) {
    let ca = Ca::new();
    let mut service = ca.start(count, &["--tls-clients=optional"]);
    service.bootstrap_with(|genesis| genesis.machine = machine.to_owned()).await;
    service.leader().await;
    (ca, service)
}

pub fn tls_dir(replica: &Replica) -> PathBuf {
    replica.data.with_file_name(format!("tls-{}", replica.ip))
}

/// Replaces all files of a directory at once, through a symlink as the kubelet does.
pub fn install(directory: &Path, pem: &Pem) {
    let version = tempfile::tempdir_in(directory.parent().expect("a parent")).expect("create a directory").keep();
    for (name, contents) in pem.files() {
        fs::write(version.join(name), contents).expect("write the file");
    }
    let link = version.with_extension("link");
    std::os::unix::fs::symlink(&version, &link).expect("create a symlink");
    fs::rename(link, directory).expect("replace the symlink");
}

/// Installs files on a running replica, and returns a future that completes when the replica has loaded them.
pub fn reload<'a>(replica: &'a Replica, pem: &Pem) -> impl Future<Output = ()> + use<'a> {
    install(&tls_dir(replica), pem);
    let fingerprint = CertificateInfo::from_pem("tls.crt", &pem.certificate).expect("valid PEM").remove(0).fingerprint;
    async move {
        let probe = || async { replica.log().contains(&fingerprint).then_some(()) };
        eventually("the replica loads its new certificate", probe).await;
    }
}
