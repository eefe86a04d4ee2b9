//! Repeats an admin call on the replicas of a crash-tolerant service until one of them settles it.
//!
//! A *pass* calls each replica once. The [kind](AdminErrorKind) of each error decides what follows:
//!
//! | Kind | Next replica | Another pass |
//! |---|---|---|
//! | `Denied`, `Refused` | No, since every replica would say the same | No |
//! | `Unsupported`, `Other` | Yes, since it may run another release | Only if another replica was unavailable |
//! | `Unavailable` | Yes | Until the timeout |

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::error::{AdminErrorKind, ServiceAdminError, address_and_cause, kind_of};
use crate::{AdminClient, AdminError, Routes};

/// The pause between two passes.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The replicas of a service, and the means to call them.
#[derive(Clone)]
pub(super) struct Replicas {
    endpoints: Vec<String>,
    routes: Routes,
    token: Option<String>,
    /// The replica that took the last call, or that a follower has named as the leader. The next pass starts with it.
    preferred: Arc<Mutex<Option<AdminClient>>>,
}

/// The time that a call has.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// The time after which no further pass starts. With `None`, there is only one pass.
    pub retry_until: Option<Instant>,
    /// The time at which even a running attempt ends. With `None`, each attempt has the timeout of its call.
    pub cut_off: Option<Instant>,
}

impl Limits {
    /// Waits before another attempt. Returns false at once if no time is left for one.
    pub async fn pause(self) -> bool {
        let has_time = self.retry_until.is_some_and(|deadline| Instant::now() + RETRY_PAUSE < deadline);
        if has_time {
            sleep(RETRY_PAUSE).await;
        }
        has_time
    }
}

impl Replicas {
    pub fn new(endpoints: Vec<String>, routes: Routes, token: Option<&str>) -> Self {
        Replicas { endpoints, routes, token: token.map(str::to_owned), preferred: Arc::default() }
    }

    /// Returns a new connection to each endpoint. If a name stands for several replicas, it may reach another one.
    pub fn connect_all(&self) -> Vec<Result<AdminClient, AdminError>> {
        self.endpoints.iter().map(|address| self.connect(address)).collect()
    }

    pub fn connect(&self, address: &str) -> Result<AdminClient, AdminError> {
        AdminClient::connect_by(&self.routes, address, self.token.as_deref())
    }

    pub fn prefer(&self, replica: AdminClient) {
        *self.preferred.lock().unwrap_or_else(PoisonError::into_inner) = Some(replica);
    }

    /// Returns the replicas of the next pass. The preferred one loses its place unless it succeeds again.
    fn next_pass(&self) -> Vec<Result<AdminClient, AdminError>> {
        let preferred = self.preferred.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(preferred) = preferred else { return self.connect_all() };
        let others = self.endpoints.iter().filter(|address| *address != preferred.address());
        let mut pass: Vec<_> = others.map(|address| self.connect(address)).collect();
        pass.insert(0, Ok(preferred));
        pass
    }

    /// Makes an idempotent call on one replica after another, until it succeeds or an error is final.
    pub async fn call<T, F>(&self, limits: Limits, call: impl Fn(AdminClient) -> F) -> Result<T, ServiceAdminError>
    where
        F: Future<Output = Result<T, AdminError>>,
    {
        let mut errors = LastErrors::default();
        loop {
            for connected in self.next_pass() {
                let replica = match connected {
                    Ok(replica) => replica,
                    Err(error) => {
                        errors.record(error);
                        continue;
                    }
                };
                let attempt = call(replica.clone());
                let finished = match limits.cut_off {
                    Some(cut_off) => timeout_at(cut_off, attempt).await.ok(),
                    None => Some(attempt.await),
                };
                match finished {
                    Some(Ok(result)) => {
                        self.prefer(replica);
                        return Ok(result);
                    }
                    Some(Err(error)) if is_final(&error) => return Err(ServiceAdminError::Replica(error)),
                    Some(Err(error)) => errors.record(error),
                    None => return Err(errors.cut_off_at(replica.address())),
                }
            }
            if !errors.has_unavailable() || !limits.pause().await {
                return Err(errors.into_error());
            }
        }
    }
}

fn is_final(error: &AdminError) -> bool {
    matches!(kind_of(error), AdminErrorKind::Denied | AdminErrorKind::Refused)
}

/// The last error of each replica that has been tried.
#[derive(Default)]
pub(super) struct LastErrors(Vec<AdminError>);

impl LastErrors {
    pub fn record(&mut self, error: AdminError) {
        match self.position(address_and_cause(&error).0) {
            Some(index) => self.0[index] = error,
            None => self.0.push(error),
        }
    }

    fn position(&self, address: &str) -> Option<usize> {
        self.0.iter().position(|error| address_and_cause(error).0 == address)
    }

    /// Returns whether another pass could succeed.
    pub fn has_unavailable(&self) -> bool {
        self.0.iter().any(|error| kind_of(error) == AdminErrorKind::Unavailable)
    }

    /// Returns the error of a call whose time ran out while it waited for the replica at `address`.
    fn cut_off_at(mut self, address: &str) -> ServiceAdminError {
        // An earlier answer of that replica says more than the end of an attempt that had little time.
        if self.position(address).is_none() {
            let reason = "no answer before the timeout".to_owned();
            self.0.push(AdminError::Unreachable { address: address.to_owned(), reason });
        }
        ServiceAdminError::NoReplica { errors: self.0 }
    }

    pub fn into_error(mut self) -> ServiceAdminError {
        if self.0.is_empty() || self.has_unavailable() {
            return ServiceAdminError::NoReplica { errors: self.0 };
        }
        ServiceAdminError::Replica(self.0.remove(0))
    }
}
