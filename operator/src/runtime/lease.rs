//! Leader election between operator processes, with a Kubernetes `Lease`.
//!
//! Every write carries the resource version that was read. Two processes can therefore never both acquire a free lease,
//! and a process cannot overwrite a lease that another has just acquired.
//!
//! The kube-lease-manager crate (0.13) is not used because it frees an expired lease with an unconditional patch. That
//! patch can evict a process that acquired the lease in between, which then keeps working until its next renewal.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease as KubernetesLease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use kube::core::ObjectMeta;
use kube::{Client, ResourceExt};
use tokio::time::Instant;

/// The time after which a lease that is not renewed expires. A candidate measures it on its own clock, from when it
/// first saw the last renewal.
const DURATION: Duration = Duration::from_secs(15);
/// The interval at which the holder renews and candidates retry.
const PERIOD: Duration = Duration::from_secs(4);
/// A holder that could not renew for this long stops, before a candidate can take over.
const DEADLINE: Duration = Duration::from_secs(10);

/// Acquires and renews one lease for this process.
pub struct LeaderElector {
    api: Api<KubernetesLease>,
    name: String,
    identity: String,
}

/// The resource version of another holder's last renewal, and when this process first saw it.
struct Renewal {
    version: String,
    since: Instant,
}

impl LeaderElector {
    /// Creates the elector of the lease `name` in `namespace` for the process `identity`.
    pub fn new(client: Client, namespace: &str, name: &str, identity: &str) -> Self {
        let api = Api::namespaced(client, namespace);
        LeaderElector { api, name: name.to_owned(), identity: identity.to_owned() }
    }

    /// Returns once this process holds the lease.
    pub async fn acquire(&self) {
        let mut last_seen: Option<Renewal> = None;
        let mut logged_holder = String::new();
        loop {
            match self.try_acquire(&mut last_seen).await {
                Ok(None) => return,
                Ok(Some(holder)) if holder != logged_holder => {
                    tracing::info!(%holder, "standing by: another operator holds the lease");
                    logged_holder = holder;
                }
                Ok(Some(_)) => {}
                Err(error) => tracing::warn!(%error, "failed to acquire the lease; retrying"),
            }
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Keeps renewing the lease. Returns when the lease is lost, after which this process must stop.
    pub async fn hold(&self) {
        let mut renewed = Instant::now();
        // The deadline also cuts off an attempt that is under way.
        while let Ok(Some(started)) = tokio::time::timeout_at(renewed + DEADLINE, self.next_renewal()).await {
            renewed = started;
        }
    }

    /// Renews the lease after a pause, and returns when the successful attempt started. A candidate counts from a later
    /// moment, so the holder never overestimates its time. Returns `None` if another process holds the lease.
    async fn next_renewal(&self) -> Option<Instant> {
        tokio::time::sleep(PERIOD).await;
        loop {
            let started = Instant::now();
            match tokio::time::timeout(PERIOD, self.renew()).await {
                Ok(Ok(is_holder)) => return is_holder.then_some(started),
                Ok(Err(error)) => tracing::warn!(%error, "failed to renew the lease; retrying"),
                Err(_) => tracing::warn!("lease renewal timed out; retrying"),
            }
            // The holder retries soon, so that it gets several attempts before the deadline.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Releases the lease, so that the next operator does not have to wait for it to expire.
    pub async fn release(&self) {
        let freed = async {
            let Some(mut lease) = self.api.get_opt(&self.name).await? else { return Ok(()) };
            if holder(&lease) == self.identity {
                lease.spec.get_or_insert_default().holder_identity = None;
                self.write(lease).await?;
            }
            Ok::<_, kube::Error>(())
        };
        match tokio::time::timeout(PERIOD, freed).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "failed to release the lease"),
            Err(_) => tracing::warn!("lease release timed out"),
        }
    }

    /// Returns `None` if this process now holds the lease, and otherwise the current holder.
    async fn try_acquire(&self, last_seen: &mut Option<Renewal>) -> Result<Option<String>, kube::Error> {
        let Some(mut lease) = self.api.get_opt(&self.name).await? else { return self.try_create().await };
        let holder = holder(&lease).to_owned();
        let version = lease.resource_version().unwrap_or_default();
        let is_held_by_another = !holder.is_empty() && holder != self.identity;
        if is_held_by_another && !expired(last_seen, &version, Instant::now()) {
            return Ok(Some(holder));
        }
        self.take(&mut lease);
        match self.write(lease).await {
            Ok(()) => Ok(None),
            Err(error) if is_conflict(&error) => Ok(Some(holder)),
            Err(error) => Err(error),
        }
    }

    /// Creates the lease with this process as its holder. The result is that of [`Self::try_acquire`].
    async fn try_create(&self) -> Result<Option<String>, kube::Error> {
        let metadata = ObjectMeta { name: Some(self.name.clone()), ..Default::default() };
        let mut lease = KubernetesLease { metadata, spec: None };
        self.take(&mut lease);
        match self.api.create(&PostParams::default(), &lease).await {
            Ok(_) => Ok(None),
            // Another process has created it since the read. The next attempt learns its name.
            Err(error) if is_conflict(&error) => Ok(Some("another".to_owned())),
            Err(error) => Err(error),
        }
    }

    /// Returns false if another process holds the lease.
    async fn renew(&self) -> Result<bool, kube::Error> {
        let mut lease = self.api.get(&self.name).await?;
        if holder(&lease) != self.identity {
            return Ok(false);
        }
        lease.spec.get_or_insert_default().renew_time = Some(MicroTime(Timestamp::now()));
        self.write(lease).await?;
        Ok(true)
    }

    /// Makes this process the holder in `lease`, which the caller must then write.
    fn take(&self, lease: &mut KubernetesLease) {
        let now = MicroTime(Timestamp::now());
        let before = lease.spec.take().unwrap_or_default();
        let transitions = before.lease_transitions.unwrap_or(0);
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(i32::try_from(DURATION.as_secs()).expect("seconds")),
            acquire_time: Some(now.clone()),
            renew_time: Some(now),
            lease_transitions: Some(transitions.saturating_add(1)),
            ..before
        });
    }

    /// Updates the lease. Fails with a conflict if it has changed since it was read.
    async fn write(&self, lease: KubernetesLease) -> Result<(), kube::Error> {
        self.api.replace(&self.name, &PostParams::default(), &lease).await.map(|_| ())
    }
}

/// Returns the identity of the holder, which is empty if the lease is free.
fn holder(lease: &KubernetesLease) -> &str {
    lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref()).unwrap_or_default()
}

fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 409)
}

/// Returns true if the lease has not changed for [`DURATION`]. Clocks of different machines are never compared.
fn expired(last_seen: &mut Option<Renewal>, version: &str, now: Instant) -> bool {
    match last_seen {
        Some(last) if last.version == version => now.duration_since(last.since) > DURATION,
        _ => {
            *last_seen = Some(Renewal { version: version.to_owned(), since: now });
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_expires_after_its_full_duration() {
        let start = Instant::now();
        let mut last_seen = None;
        assert!(!expired(&mut last_seen, "1", start));
        assert!(!expired(&mut last_seen, "1", start + DURATION));
        assert!(!expired(&mut last_seen, "2", start + DURATION), "renewed");
        assert!(!expired(&mut last_seen, "2", start + DURATION * 2));
        assert!(expired(&mut last_seen, "2", start + DURATION * 2 + Duration::from_millis(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn holder_stops_before_a_candidate_takes_over() {
        type Response = Result<http::Response<kube::client::Body>, kube::Error>;
        let silent_server = tower::service_fn(|_| std::future::pending::<Response>());
        let elector = LeaderElector::new(Client::new(silent_server, "apps"), "apps", "lease", "holder");
        let start = Instant::now();
        elector.hold().await;
        assert_eq!(start.elapsed(), DEADLINE);
        assert!(DEADLINE + PERIOD <= DURATION);
    }
}
