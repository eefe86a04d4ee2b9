//! The time for which a connection may rely on the certificate that its other end presented.
//!
//! TLS verifies a certificate only in the handshake, but a connection can last for months. Each connection therefore
//! holds a [`CertificateLease`], whose chain is verified again when a certificate in it expires or the certificate
//! files change.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};

use lockstep_tls::{CertificateInfo, Material, Port};
use lockstep_wire::Warning;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::expiry;

/// The time in which a client must finish its calls once its certificate is not valid any more.
const CLIENT_GRACE: Duration = Duration::from_secs(30);
/// The time in which a peer connection must be replaced once its certificate is not valid any more.
const PEER_GRACE: Duration = Duration::from_secs(5);
/// The time for which a client's overdue certificate is reported after its last connection.
const CLIENT_REMEMBERED: Duration = Duration::from_mins(10);

/// The state of a lease. It only advances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LeaseState {
    /// A new handshake would have the same result.
    Current,
    /// The other end's certificate is still valid, but this replica has new certificate files.
    Outdated,
    /// The other end's certificate has expired, or its CA is not trusted any more. The grace period has begun.
    Closing,
    /// The grace period is over, and reads fail.
    Closed,
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    /// It connected to this port.
    Caller(Port),
    /// It connected to the client port, with a certificate that has no identity.
    AnonymousClient,
    /// It is a peer that this replica dialled.
    Server,
}

impl Holder {
    fn is_client(self) -> bool {
        matches!(self, Holder::Caller(Port::Clients) | Holder::AnonymousClient)
    }
}

/// A connection's view of its lease. Clones share the state.
#[derive(Clone, Debug)]
pub struct CertificateLease(watch::Receiver<LeaseState>);

impl CertificateLease {
    /// Returns whether the connection may still be used.
    pub fn state(&self) -> LeaseState {
        *self.0.borrow()
    }

    /// Returns a future that completes when a lease reaches `state`. Without a lease, it never completes.
    pub fn reached(lease: Option<&CertificateLease>, state: LeaseState) -> impl Future<Output = ()> + Send + use<> {
        let states = lease.map(|lease| lease.0.clone());
        async move {
            if let Some(mut states) = states
                && states.wait_for(|current| *current >= state).await.is_ok()
            {
                return;
            }
            std::future::pending().await
        }
    }
}

/// The leases of all open connections.
#[derive(Default)]
pub(super) struct CertificateLeases {
    entries: Mutex<Vec<Entry>>,
    /// The last client certificate whose renewal was overdue, and when it was in use.
    overdue: Mutex<Option<(CertificateInfo, SystemTime)>>,
}

struct Entry {
    state: watch::Sender<LeaseState>,
    holder: Holder,
    /// If the holder is a client, the certificate in its chain whose renewal is overdue first.
    client: Option<CertificateInfo>,
    chain: Vec<CertificateDer<'static>>,
    /// The certificate files under which the chain was last verified.
    verified_with: Weak<Material>,
    /// The ends of validity in the chain that had not passed at that time.
    expiries: Vec<SystemTime>,
    closes_at: Option<Instant>,
}

impl CertificateLeases {
    /// Returns the lease for a chain that a handshake has verified with `material`.
    pub fn grant(
        &self,
        holder: Holder,
        chain: &[CertificateDer<'static>],
        material: &Arc<Material>,
    ) -> CertificateLease {
        let (state, lease) = watch::channel(LeaseState::Current);
        let infos: Vec<_> = chain.iter().filter_map(|der| CertificateInfo::from_der(der).ok()).collect();
        let expiries = infos.iter().map(|info| info.not_after).collect();
        let client = if holder.is_client() { infos.into_iter().min_by_key(expiry::overdue_at) } else { None };
        let entry = Entry {
            state,
            holder,
            client,
            chain: chain.to_vec(),
            verified_with: Arc::downgrade(material),
            expiries,
            closes_at: None,
        };
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).push(entry);
        CertificateLease(lease)
    }

    /// Advances all leases. Returns the errors of those that have begun to close. This may verify every chain, so it
    /// must not run on an async thread.
    pub fn review(&self, material: &Arc<Material>, time: SystemTime, now: Instant) -> Vec<rustls::Error> {
        // Handshakes must not wait for the lock in the meantime.
        let mut entries = std::mem::take(&mut *self.entries.lock().unwrap_or_else(PoisonError::into_inner));
        let clients = entries.iter().filter_map(|entry| entry.client.as_ref());
        let overdue = clients.filter(|info| time >= expiry::overdue_at(info));
        if let Some(info) = overdue.min_by_key(|info| info.not_after) {
            *self.overdue.lock().unwrap_or_else(PoisonError::into_inner) = Some((info.clone(), time));
        }

        // A channel without receivers belongs to a connection that has ended.
        entries.retain(|entry| !entry.state.is_closed());
        let mut errors = Vec::new();
        for entry in &mut entries {
            if let Err(error) = entry.review(material, time, now) {
                errors.push(error);
            }
        }
        self.entries.lock().unwrap_or_else(PoisonError::into_inner).append(&mut entries);
        errors
    }

    /// Returns a warning if a recent client's certificate is about to expire, or has expired.
    pub fn client_warning(&self, time: SystemTime) -> Option<Warning> {
        let overdue = self.overdue.lock().unwrap_or_else(PoisonError::into_inner);
        let (info, used_at) = overdue.as_ref()?;
        let is_recent = time < *used_at + CLIENT_REMEMBERED;
        if is_recent { expiry::of_client(info, time) } else { None }
    }
}

impl Entry {
    /// Verifies the chain again if the result may have changed. Returns the error that starts the grace period.
    fn review(&mut self, material: &Arc<Material>, time: SystemTime, now: Instant) -> Result<(), rustls::Error> {
        if let Some(closes_at) = self.closes_at {
            if now >= closes_at {
                self.advance(LeaseState::Closed);
            }
            return Ok(());
        }

        let has_new_files = self.verified_with.as_ptr() != Arc::as_ptr(material);
        let count = self.expiries.len();
        // Verification compares whole seconds, so it accepts a certificate during its last second.
        self.expiries.retain(|expiry| time < *expiry + Duration::from_secs(1));
        let has_new_expiry = self.expiries.len() < count;
        if !has_new_files && !has_new_expiry {
            return Ok(());
        }

        self.verified_with = Arc::downgrade(material);
        let verified = match self.holder {
            Holder::Caller(port) => material.verify_caller(port, &self.chain, time).map(drop),
            Holder::AnonymousClient => material.verify_guest(&self.chain, time),
            Holder::Server => material.verify_server(&self.chain, time).map(drop),
        };
        if verified.is_err() {
            let grace = if self.holder.is_client() { CLIENT_GRACE } else { PEER_GRACE };
            self.closes_at = Some(now + grace);
            self.advance(LeaseState::Closing);
        } else if has_new_files {
            self.advance(LeaseState::Outdated);
        }
        verified
    }

    fn advance(&self, next: LeaseState) {
        self.state.send_if_modified(|state| {
            let has_changed = *state != next;
            *state = next;
            has_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use lockstep_tls::{Authority, Identity, Pem, ServiceName, Validity};
    use rustls::pki_types::pem::PemObject;

    use super::LeaseState::{Closed, Closing, Current, Outdated};
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn authority() -> Authority {
        Authority::generate(Validity::starting(SystemTime::now(), 10 * HOUR)).unwrap()
    }

    fn files(authority: &Authority) -> Pem {
        let identity = Identity::replica(ServiceName::new("test", "kv").unwrap());
        authority.issue_files(&identity, &[], Validity::starting(SystemTime::now(), HOUR)).unwrap()
    }

    fn material(authority: &Authority) -> Arc<Material> {
        Arc::new(Material::new(&files(authority)).unwrap())
    }

    fn chain(authority: &Authority) -> [CertificateDer<'static>; 1] {
        [CertificateDer::from_pem_slice(&files(authority).certificate).unwrap()]
    }

    #[test]
    fn lease_closes_after_expiry_and_grace() {
        let authority = authority();
        let leases = CertificateLeases::default();
        let (material, chain) = (material(&authority), chain(&authority));
        let held = [Holder::Caller(Port::Clients), Holder::Caller(Port::Peers), Holder::Server]
            .map(|holder| leases.grant(holder, &chain, &material));
        let (expiry, start) = (CertificateInfo::from_der(&chain[0]).unwrap().not_after, Instant::now());
        let after = |time: Duration| {
            leases.review(&material, expiry + time, start + time);
            held.each_ref().map(CertificateLease::state)
        };
        let second = Duration::from_secs(1);
        assert_eq!(after(second / 2), [Current; 3]);
        assert_eq!(after(second), [Closing; 3]);
        assert_eq!(after(second + PEER_GRACE), [Closing, Closed, Closed]);
        assert_eq!(after(second + CLIENT_GRACE), [Closed; 3]);
        drop(held);
        leases.review(&material, expiry, start);
        assert!(leases.entries.lock().unwrap().is_empty(), "the leases of closed connections are dropped");
    }

    #[test]
    fn authority_and_client_are_reported_before_and_after_they_expire() {
        let authority = authority();
        let leases = CertificateLeases::default();
        let start = SystemTime::now();
        let (material, stages) = (material(&authority), [None, Some(false), Some(true)]);
        let _held = leases.grant(Holder::Caller(Port::Clients), &chain(&authority), &material);
        let of_client = |tenths: u32| {
            let time = start + HOUR * tenths / 10;
            leases.review(&material, time, Instant::now());
            leases.client_warning(time).map(|warning| warning.is_reached)
        };
        assert_eq!([5, 9, 11].map(of_client), stages);
        assert_eq!(leases.client_warning(start + 2 * HOUR), None);
        let of_authority = |hours: u32| expiry::of_authorities(&material, start + HOUR * hours).map(|it| it.is_reached);
        assert_eq!([7, 9, 11].map(of_authority), stages);
    }

    #[test]
    fn new_files_close_a_lease_only_if_they_drop_its_ca() {
        let old = authority();
        let leases = CertificateLeases::default();
        let lease = leases.grant(Holder::Server, &chain(&old), &material(&old));
        let review = |material| (leases.review(&material, SystemTime::now(), Instant::now()).len(), lease.state());
        assert_eq!(review(material(&old)), (0, Outdated));
        assert_eq!(review(material(&authority())), (1, Closing));
    }
}
