//! Hashes and checks passwords with bcrypt, as etcd does, so that hashes can move between the two.
//!
//! A hash takes about 50 ms of a processor. It runs on a thread of its own, and at most half of the processors hash at
//! a time. Callers wait in lines, so that one which keeps trying cannot lock out the others: each pair of an address
//! and a user has one caller in the line of its address, and each address has one in the line for the threads.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bcrypt::{HashParts, Version};
use bytes::Bytes;
use lockstep_etcd::Error;
use lockstep_types::Digest;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::Call;
use crate::threads::blocking;

/// The cost of new hashes, which is etcd's default.
const COST: u32 = 10;
/// The highest cost of a hash that is checked. Each step doubles the time.
const COST_MAX: u32 = 15;
/// The size above which bcrypt ignores the rest of a password.
const PASSWORD_BYTES_MAX: usize = 72;
/// The time after a wrong password before the same address can try the same user again.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);

/// An address, and the digest of a user's name if the line is that user's.
type Line = (Option<IpAddr>, Option<Digest>);

/// The lines for hashing.
pub(super) struct Passwords {
    threads: Arc<Semaphore>,
    lines: Mutex<HashMap<Line, Weak<tokio::sync::Mutex<()>>>>,
}

impl Default for Passwords {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        Passwords { threads: Arc::new(Semaphore::new((processors / 2).max(1))), lines: Mutex::default() }
    }
}

impl Passwords {
    /// Waits until the caller is first in a line.
    async fn turn(&self, line: Line) -> OwnedMutexGuard<()> {
        let front = {
            let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
            if lines.len() == lines.capacity() {
                lines.retain(|_, front| front.strong_count() > 0);
            }
            let front = lines.get(&line).and_then(Weak::upgrade).unwrap_or_default();
            lines.insert(line, Arc::downgrade(&front));
            front
        };
        front.lock_owned().await
    }

    /// Runs `hash` in the caller's turn. `None` is its result for a wrong password.
    async fn run<T: Send + 'static>(
        &self,
        (address, user): (Option<IpAddr>, &str),
        within: Duration,
        hash: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let waiting = async {
            let own = self.turn((address, Some(Digest::of(user.as_bytes())))).await;
            (own, self.turn((address, None)).await, Arc::clone(&self.threads).acquire_owned().await)
        };
        let (own, shared, thread) = timeout(within, waiting).await.map_err(|_| Error::TooManyRequests)?;
        // The task keeps the turns even if the call is cancelled.
        let hashing = tokio::spawn(async move {
            let result = blocking(hash).await;
            drop((shared, thread));
            if result.is_none() {
                sleep(FAILURE_PAUSE).await;
            }
            drop(own);
            result
        });
        hashing.await.map_err(|_| Error::Stopped)
    }
}

impl Call {
    pub(super) async fn hash_password(&self, user: &str, password: String) -> Result<Bytes, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let hash = move || bcrypt::hash_with_salt(password, COST, rand::random()).ok();
        let parts = self.api.passwords.run((self.account.address(), user), self.timeout, hash).await?;
        let parts = parts.ok_or_else(|| Status::internal("lockstep: cannot hash the password"))?;
        Ok(parts.format_for_version(Version::TwoA).into())
    }

    /// Returns whether a password has this hash. Without a valid hash, it takes as long as for a wrong password.
    pub(super) async fn check_password(&self, user: &str, password: String, hash: &[u8]) -> Result<bool, Status> {
        let hash = String::from_utf8_lossy(hash).into_owned();
        let cost = hash.parse::<HashParts>().ok().map(|parts| parts.get_cost());
        if let Some(cost) = cost.filter(|cost| *cost > COST_MAX) {
            return Err(Status::failed_precondition(format!(
                "lockstep: the hash of this user's password has the cost {cost}, but the limit is {COST_MAX}; set the \
                 password again"
            )));
        }
        let check = move || match cost {
            Some(_) => bcrypt::verify(password, &hash).ok().filter(|matches| *matches),
            None => std::hint::black_box(bcrypt::hash_with_salt(password, COST, [0; 16])).ok().and(None),
        };
        Ok(self.api.passwords.run((self.account.address(), user), self.timeout, check).await?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(3600);

    fn one_thread() -> Passwords {
        Passwords { threads: Arc::new(Semaphore::new(1)), lines: Mutex::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_keep_trying_do_not_delay_the_others() {
        let (passwords, order) = (one_thread(), Arc::new(Mutex::new(Vec::new())));
        let attempt = |host: u8, user: String| {
            let (passwords, order, entry) = (&passwords, Arc::clone(&order), (host, user.clone()));
            let hash = move || order.lock().ok().map(|mut order| order.push(entry));
            async move { passwords.run((Some([10, 0, 0, host].into()), &user), PATIENCE, hash).await }
        };
        let floods = (0..20).flat_map(|number| [(1, "root".to_owned()), (2, format!("user{number}"))]);
        let honest = [(1, "app".to_owned()), (3, "root".to_owned())];
        join_all(floods.chain(honest.clone()).map(|(host, user)| attempt(host, user))).await;
        let order = order.lock().unwrap();
        assert!(honest.iter().all(|caller| order[..6].contains(caller)), "{order:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_passwords_are_limited_even_if_their_calls_are_cancelled() {
        let (passwords, started) = (one_thread(), Instant::now());
        let wrong = |within| passwords.run((None, "root"), within, || None::<()>);
        assert!(timeout(FAILURE_PAUSE / 10, wrong(PATIENCE)).await.is_err());
        assert_eq!(wrong(FAILURE_PAUSE / 10).await, Err(Error::TooManyRequests));
        assert_eq!(wrong(PATIENCE).await, Ok(None));
        assert_eq!(started.elapsed(), 2 * FAILURE_PAUSE);
    }
}
