//! Hashes and checks passwords with bcrypt, as etcd does, so that hashes can move between the two.
//!
//! A hash takes about 50 ms of a processor. It runs on a thread of its own, and at most half of the processors hash at
//! a time. Callers wait in lines, so that one which keeps trying cannot lock out the others: each connection has one
//! caller in the line for a user at its address. That line has one in the line of the address, and each address has one
//! in the line for the threads.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bcrypt::{HashParts, Version};
use bytes::Bytes;
use lockstep_etcd::Error;
use lockstep_replica_net::threads::blocking;
use lockstep_types::Digest;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::Call;

/// The cost of new hashes, which is etcd's default.
const COST: u32 = 10;
/// The highest cost of a hash that is checked. Each step doubles the time.
const COST_MAX: u32 = 15;
/// The size above which bcrypt ignores the rest of a password.
pub(super) const PASSWORD_BYTES_MAX: usize = 72;
/// The time after a wrong password before the same address can try the same user again.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);

/// The error after too long a wait. etcd's Go client logs in for each stream, and would end its watches after any of
/// etcd's own errors.
const BUSY: &str = "lockstep: too many logins are waiting; retry";

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Line {
    Connection(usize),
    /// The digest of a user's name.
    User(Option<IpAddr>, Digest),
    Address(Option<IpAddr>),
}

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
        (address, connection, user): (Option<IpAddr>, usize, &str),
        within: Duration,
        hash: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Result<Option<T>, Status> {
        let waiting = async {
            let user = Line::User(address, Digest::of(user.as_bytes()));
            let own = [self.turn(Line::Connection(connection)).await, self.turn(user).await];
            (own, self.turn(Line::Address(address)).await, Arc::clone(&self.threads).acquire_owned().await)
        };
        let (own, shared, thread) = timeout(within, waiting).await.map_err(|_| Status::unavailable(BUSY))?;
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
        Ok(hashing.await.map_err(|_| Error::Stopped)?)
    }
}

impl Call {
    fn caller<'a>(&self, user: &'a str) -> (Option<IpAddr>, usize, &'a str) {
        (self.account.address(), self.account.id(), user)
    }

    pub(super) async fn hash_password(&self, user: &str, password: String) -> Result<Bytes, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let hash = move || bcrypt::hash_with_salt(password, COST, rand::random()).ok();
        let parts = self.api.passwords.run(self.caller(user), self.timeout, hash).await?;
        let parts = parts.ok_or_else(|| Status::internal("lockstep: cannot hash the password"))?;
        Ok(parts.format_for_version(Version::TwoA).into())
    }

    /// Returns whether a password has this hash. Without a valid hash, it takes as long as for a wrong password.
    pub(super) async fn check_password(&self, user: &str, password: Vec<u8>, hash: &[u8]) -> Result<bool, Status> {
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
        Ok(self.api.passwords.run(self.caller(user), self.timeout, check).await?.is_some())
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
        let attempt = |(host, connection, user): (u8, usize, String)| {
            let (passwords, order, entry) = (&passwords, Arc::clone(&order), connection);
            let hash = move || order.lock().ok().map(|mut order| order.push(entry));
            async move { passwords.run((Some([10, 0, 0, host].into()), connection, &user), PATIENCE, hash).await }
        };
        // One user on many connections, many users on many connections, and one user on one connection.
        let floods =
            (0..20).flat_map(|n| [(1, n, "root".into()), (2, 20 + n, format!("user{n}")), (3, 40, "app".into())]);
        let honest = [(1, 101, "app".into()), (4, 102, "root".into()), (3, 103, "app".into())];
        join_all(floods.chain(honest).map(attempt)).await;
        let order = order.lock().unwrap();
        assert!((101..=103).all(|connection| order[..12].contains(&connection)), "{order:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_passwords_are_limited_even_if_their_calls_are_cancelled() {
        let (passwords, started) = (one_thread(), Instant::now());
        let wrong = |within| passwords.run((None, 1, "root"), within, || None::<()>);
        assert!(timeout(FAILURE_PAUSE / 10, wrong(PATIENCE)).await.is_err());
        assert_eq!(wrong(FAILURE_PAUSE / 10).await.unwrap_err().message(), BUSY);
        assert_eq!(wrong(PATIENCE).await.unwrap(), None);
        assert_eq!(started.elapsed(), 2 * FAILURE_PAUSE);
    }
}
