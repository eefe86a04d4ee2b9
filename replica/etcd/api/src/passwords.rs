//! Hashes and checks passwords with bcrypt, as etcd does, so that hashes can move between the two.
//!
//! A hash takes about 50 ms of a processor. It runs on a thread of its own, and at most half of the processors hash at
//! a time. Callers wait in lines, so that one which keeps trying cannot lock out the others: each connection has one
//! caller in the line for a user at its address. That line has one in the line of the address, and each address has one
//! in the line for the threads.
//!
//! A wrong password delays only its own connection. Clients behind a proxy share an address, so a pause in any other
//! line would add up, and lock out the client with the right password. A repeated wrong password takes no turn.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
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
/// The time after a wrong password before the same connection can try again.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
/// The failed attempts that are remembered.
const FAILURES_MAX: usize = 4096;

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
    /// The [fingerprints](Passwords::fingerprint) of recent attempts that failed.
    failures: Arc<Mutex<HashSet<Digest>>>,
    salt: [u8; 16],
}

impl Default for Passwords {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let threads = Arc::new(Semaphore::new((processors / 2).max(1)));
        Passwords { threads, lines: Mutex::default(), failures: Arc::default(), salt: rand::random() }
    }
}

impl Passwords {
    /// Waits until the caller is first in a line.
    async fn turn(&self, line: Line) -> OwnedMutexGuard<()> {
        let front = {
            let mut lines = lock(&self.lines);
            // Before the map grows, it forgets the queues that are empty.
            if lines.len() == lines.capacity() {
                lines.retain(|_, front| front.strong_count() > 0);
            }
            let front = lines.get(&line).and_then(Weak::upgrade).unwrap_or_default();
            lines.insert(line, Arc::downgrade(&front));
            front
        };
        front.lock_owned().await
    }

    /// Identifies an attempt. The address keeps a caller from learning, by the time of the answer, what others tried.
    fn fingerprint(&self, address: Option<IpAddr>, user: &str, hash: &[u8], password: &[u8]) -> Digest {
        let address = format!("{address:?}");
        let [address, user, hash] = [address.as_bytes(), user.as_bytes(), hash].map(Digest::of);
        Digest::of_parts(&[&self.salt, address.as_bytes(), user.as_bytes(), hash.as_bytes(), password])
    }

    /// Runs `hash` in the caller's turn, unless the same attempt has failed before. `None` stands for a wrong password.
    async fn run<T: Send + 'static>(
        &self,
        (address, connection, user): (Option<IpAddr>, usize, &str),
        attempt: Option<Digest>,
        within: Duration,
        hash: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Result<Option<T>, Status> {
        let is_new = || attempt.is_none_or(|attempt| !lock(&self.failures).contains(&attempt));
        let shared_turns = async {
            if !is_new() {
                return None;
            }
            let user_turn = self.turn(Line::User(address, Digest::of(user.as_bytes()))).await;
            // A caller ahead in that line may have failed with the same password.
            if !is_new() {
                return None;
            }
            let address_turn = self.turn(Line::Address(address)).await;
            let thread = Arc::clone(&self.threads).acquire_owned().await;
            Some((user_turn, address_turn, thread))
        };
        let waiting = async {
            let own = self.turn(Line::Connection(connection)).await;
            let shared = shared_turns.await;
            (own, shared)
        };
        let (own, shared) = timeout(within, waiting).await.map_err(|_| Status::unavailable(BUSY))?;

        let failures = Arc::clone(&self.failures);
        // The task keeps the turns even if the call is cancelled.
        let hashing = tokio::spawn(async move {
            // An attempt without shared turns is known to be wrong.
            let result = if shared.is_some() { blocking(hash).await } else { None };
            if result.is_none() {
                let mut failures = lock(&failures);
                if failures.len() == FAILURES_MAX {
                    failures.clear();
                }
                if let Some(attempt) = attempt {
                    failures.insert(attempt);
                }
            }
            // The pause after a wrong password holds only the connection's own turn.
            drop(shared);
            if result.is_none() {
                sleep(FAILURE_PAUSE).await;
            }
            drop(own);
            result
        });
        Ok(hashing.await.map_err(|_| Error::Stopped)?)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
        let parts = self.api.passwords.run(self.caller(user), None, self.timeout, hash).await?;
        let parts = parts.ok_or_else(|| Status::internal("lockstep: cannot hash the password"))?;
        Ok(parts.format_for_version(Version::TwoA).into())
    }

    /// Returns whether a password has this hash. Without a valid hash, it takes as long as for a wrong password.
    pub(super) async fn check_password(&self, user: &str, password: Vec<u8>, hash: &[u8]) -> Result<bool, Status> {
        let attempt = self.api.passwords.fingerprint(self.account.address(), user, hash, &password);
        let hash = String::from_utf8_lossy(hash).into_owned();
        let cost = hash.parse::<HashParts>().ok().map(|parts| parts.get_cost());
        if let Some(cost) = cost
            && cost > COST_MAX
        {
            return Err(Status::failed_precondition(format!(
                "lockstep: the hash of this user's password has the cost {cost}, but the limit is {COST_MAX}; set the \
                 password again"
            )));
        }

        let check = move || {
            if cost.is_none() {
                // The hash is not valid. This only takes the time of a check.
                let _ = std::hint::black_box(bcrypt::hash_with_salt(password, COST, [0; 16]));
                return None;
            }
            let is_correct = bcrypt::verify(password, &hash).unwrap_or(false);
            is_correct.then_some(())
        };
        let verified = self.api.passwords.run(self.caller(user), Some(attempt), self.timeout, check).await?;
        Ok(verified.is_some())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(3600);

    fn one_thread() -> Passwords {
        Passwords { threads: Arc::new(Semaphore::new(1)), ..Passwords::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_keep_trying_do_not_delay_the_others() {
        let (passwords, order) = (one_thread(), Arc::new(Mutex::new(Vec::new())));
        let attempt = |(host, connection, user): (u8, usize, String)| {
            let (passwords, order, entry) = (&passwords, Arc::clone(&order), connection);
            let hash = move || order.lock().ok().map(|mut order| order.push(entry));
            async move { passwords.run((Some([10, 0, 0, host].into()), connection, &user), None, PATIENCE, hash).await }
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
        let wrong = |within| passwords.run((None, 1, "root"), None, within, || None::<()>);
        assert!(timeout(FAILURE_PAUSE / 10, wrong(PATIENCE)).await.is_err());
        assert_eq!(wrong(FAILURE_PAUSE / 10).await.unwrap_err().message(), BUSY);
        assert_eq!(wrong(PATIENCE).await.unwrap(), None);
        assert_eq!(started.elapsed(), 2 * FAILURE_PAUSE);
    }

    #[tokio::test(start_paused = true)]
    async fn wrong_passwords_at_the_same_address_do_not_delay_the_right_one() {
        let (passwords, hashes, started) = (one_thread(), Arc::new(()), Instant::now());
        let attempt = |connection: usize, password: u8| {
            let (fingerprint, hashes) = (passwords.fingerprint(None, "app", b"hash", &[password]), Arc::clone(&hashes));
            passwords.run((None, connection, "app"), Some(fingerprint), PATIENCE, move || {
                std::mem::forget(hashes);
                (password == 0).then_some(())
            })
        };
        // Half of the clients have the same old password, and the others a new one each.
        let wrong = join_all((1..=50).map(|number: u8| attempt(number.into(), number.max(26))));
        let (wrong, right) = tokio::join!(biased; wrong, async { (attempt(0, 0).await.unwrap(), started.elapsed()) });
        assert!(wrong.iter().all(|result| matches!(result, Ok(None))));
        assert_eq!(right, (Some(()), Duration::ZERO));
        assert_eq!(Arc::strong_count(&hashes) - 1, 26, "each password is hashed once");
    }
}
