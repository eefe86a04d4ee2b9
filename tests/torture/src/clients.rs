//! The workload. Several clients, each with its own session, run put, get and compare-and-set on the same few keys.
//! They record every call and its outcome.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lockstep_bench::BenchError;
use lockstep_client::{CasOutcome, Client, ClientError, ClientOptions, Expected, Resolution, Ticket, Versioned};
use lockstep_types::kv::KvReply;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::group::RECOVERY_TIMEOUT;
use crate::history::{Call, Operation, Outcome};

/// The number of concurrent clients.
const CLIENTS: u32 = 6;
/// The number of keys that they contend for.
const KEYS: u32 = 4;
/// The longest pause between two calls of a client. The pauses leave CPU time for the other groups.
const PAUSE_MICROS: u64 = 6000;
/// The timeout of a call. It is short enough that some outcomes are unknown.
const CALL_TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout for resolving an unknown outcome.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The length to which values are padded, so that logs grow and snapshots are taken.
const PADDING: usize = 1024;

/// An acknowledged write.
struct Acknowledged {
    begin: Instant,
    end: Instant,
}

/// The final state of the keys of all finished rounds.
#[derive(Default)]
pub(crate) struct FinishedRounds(BTreeMap<String, FinalState>);

/// The state of a key at the end of its round.
struct FinalState {
    /// The possible versions: the last one read, plus one for each write with an unknown outcome.
    versions: RangeInclusive<u64>,
    /// The value at the lowest of those versions.
    value: u64,
}

impl FinishedRounds {
    /// Reads all keys again and returns the number that have changed unexpectedly.
    pub(crate) async fn changed(&self, endpoints: Vec<String>) -> Result<u64, BenchError> {
        let client = connect(endpoints, RECOVERY_TIMEOUT)?;
        let mut changed = 0;
        for (key, FinalState { versions, value }) in &self.0 {
            let found = client.kv().get(key.clone()).await;
            let found = found.map_err(|error| BenchError::Failed(format!("failed to read {key} again: {error}")))?;
            let Outcome::Found { version, found } = found_of(found)? else {
                unreachable!("found_of returns only Found")
            };
            let same = versions.contains(&version) && (version > *versions.start() || found == *value);
            changed += u64::from(!same);
        }
        client.close().await;
        Ok(changed)
    }
}

/// The clients of one round.
pub(crate) struct Clients {
    round: Arc<Round>,
    acknowledged: UnboundedReceiver<Acknowledged>,
    tasks: JoinSet<Result<Vec<Operation>, BenchError>>,
}

/// The state that the clients of a round share.
struct Round {
    number: u32,
    endpoints: Vec<String>,
    /// The start of the history's clock.
    zero: Instant,
    /// The highest version of each key that any client has seen.
    versions: [AtomicU64; KEYS as usize],
    /// The next value to write. Each value is written once.
    values: AtomicU64,
    stop: AtomicBool,
}

impl Clients {
    /// Starts the clients of round `number`. Each round uses its own keys.
    pub(crate) fn start(endpoints: Vec<String>, number: u32) -> Result<Self, BenchError> {
        let round = Arc::new(Round {
            number,
            endpoints,
            zero: Instant::now(),
            versions: Default::default(),
            values: AtomicU64::new(1),
            stop: AtomicBool::new(false),
        });
        let (sender, acknowledged) = unbounded_channel();
        let mut tasks = JoinSet::new();
        for number in 0..CLIENTS {
            tasks.spawn(call(
                Caller { number, client: connect(round.endpoints.clone(), CALL_TIMEOUT)?, round: Arc::clone(&round) },
                sender.clone(),
            ));
        }
        Ok(Clients { round, acknowledged, tasks })
    }

    /// Waits until a write that began after `moment` is acknowledged, and returns the time of the acknowledgement.
    pub(crate) async fn written_after(&mut self, moment: Instant) -> Result<Instant, BenchError> {
        let next = async {
            loop {
                match self.acknowledged.recv().await {
                    Some(write) if write.begin >= moment => return Some(write.end),
                    Some(_) => {}
                    None => return None,
                }
            }
        };
        match timeout(RECOVERY_TIMEOUT, next).await {
            Ok(Some(end)) => Ok(end),
            Ok(None) => Err(self.exit_error().await),
            Err(_) => Err(BenchError::Failed(format!("no write was acknowledged for {RECOVERY_TIMEOUT:?}"))),
        }
    }

    async fn exit_error(&mut self) -> BenchError {
        while let Some(result) = self.tasks.join_next().await {
            if let Ok(Err(error)) = result {
                return error;
            }
        }
        BenchError::Failed("all clients have exited".to_owned())
    }

    /// Stops the clients after their current calls. Returns the history and the first client error. The calls of a
    /// client that failed are missing from the history.
    pub(crate) async fn stop(&mut self) -> (Vec<Operation>, Result<(), BenchError>) {
        self.round.stop.store(true, Ordering::Relaxed);
        let (mut history, mut result) = (Vec::new(), Ok(()));
        while let Some(one) = self.tasks.join_next().await {
            match one.unwrap_or_else(|error| Err(BenchError::Failed(error.to_string()))) {
                Ok(seen) => history.extend(seen),
                Err(error) => result = result.and(Err(error)),
            }
        }
        history.sort_by_key(|operation| operation.begin);
        (history, result)
    }

    /// Ends the round: stops the clients, reads all keys and records them in `finished`. Returns the history and the
    /// final version of each key.
    pub(crate) async fn end(
        mut self,
        finished: &mut FinishedRounds,
    ) -> Result<(Vec<Operation>, BTreeMap<u32, u64>), BenchError> {
        let (mut history, result) = self.stop().await;
        result?;
        let reader = Caller {
            number: CLIENTS,
            client: connect(self.round.endpoints.clone(), RECOVERY_TIMEOUT)?,
            round: Arc::clone(&self.round),
        };
        let mut last = BTreeMap::new();
        for key in 0..KEYS {
            let begin = self.round.now();
            let found = reader.client.kv().get(self.round.key(key)).await;
            let found = found.map_err(|error| BenchError::Failed(format!("failed to read at the end: {error}")))?;
            let outcome = found_of(found)?;
            if let Outcome::Found { version, found: value } = outcome {
                last.insert(key, version);
                let is_unknown = |one: &&Operation| one.key == key && one.outcome == Outcome::Unknown;
                let later = history.iter().filter(is_unknown).count() as u64;
                finished.0.insert(self.round.key(key), FinalState { versions: version..=version + later, value });
            }
            history.push(reader.operation(key, begin, Call::Get, outcome));
        }
        reader.client.close().await;
        Ok((history, last))
    }
}

impl Round {
    fn key(&self, key: u32) -> String {
        format!("round-{}/{key}", self.number)
    }

    fn now(&self) -> u64 {
        u64::try_from(self.zero.elapsed().as_micros()).expect("a run's microseconds fit in 64 bits")
    }
}

fn connect(endpoints: Vec<String>, timeout: Duration) -> Result<Client, BenchError> {
    let options = ClientOptions::new(endpoints).with_timeout(timeout);
    Client::connect(options).map_err(|error| BenchError::Failed(error.to_string()))
}

/// One client.
struct Caller {
    number: u32,
    client: Client,
    round: Arc<Round>,
}

/// Makes random calls until the round ends, and returns them with their outcomes.
async fn call(caller: Caller, acknowledged: UnboundedSender<Acknowledged>) -> Result<Vec<Operation>, BenchError> {
    let mut history = Vec::new();
    while !caller.round.stop.load(Ordering::Relaxed) {
        let key = rand::random_range(0..KEYS);
        let seen = &caller.round.versions[key as usize];
        let call = match rand::random_range(0..10) {
            0..3 => Call::Get,
            3..7 => Call::Put { value: caller.value() },
            _ => Call::CompareAndSet { expected: seen.load(Ordering::Relaxed), value: caller.value() },
        };
        let (moment, begin) = (Instant::now(), caller.round.now());
        if let Some(outcome) = caller.request(key, &call).await? {
            if let Outcome::Written { version } | Outcome::Found { version, .. } = outcome {
                seen.fetch_max(version, Ordering::Relaxed);
            }
            if matches!(outcome, Outcome::Written { .. }) {
                // The receiver is gone only when the round is ending.
                let _ = acknowledged.send(Acknowledged { begin: moment, end: Instant::now() });
            }
            history.push(caller.operation(key, begin, call, outcome));
        }
        sleep(Duration::from_micros(rand::random_range(0..PAUSE_MICROS))).await;
    }
    caller.client.close().await;
    Ok(history)
}

impl Caller {
    fn value(&self) -> u64 {
        self.round.values.fetch_add(1, Ordering::Relaxed)
    }

    fn operation(&self, key: u32, begin: u64, call: Call, outcome: Outcome) -> Operation {
        Operation { client: self.number, key, begin, end: self.round.now(), call, outcome }
    }

    /// Makes one call. Returns `None` for an unanswered read, which carries no information.
    async fn request(&self, key: u32, call: &Call) -> Result<Option<Outcome>, BenchError> {
        let (kv, key) = (self.client.kv(), self.round.key(key));
        let result = match call {
            Call::Get => match kv.get(key).await {
                Ok(found) => return found_of(found).map(Some),
                Err(ClientError::Unanswered { .. } | ClientError::NeverSent { .. }) => return Ok(None),
                Err(error) => Err(error),
            },
            Call::Put { value } => kv.put(key, padded(*value)).await.map(|version| Outcome::Written { version }),
            Call::CompareAndSet { expected, value } => {
                match kv.cas(key, Expected::Version(*expected), padded(*value)).await {
                    Ok(CasOutcome::Written { version }) => Ok(Outcome::Written { version }),
                    Ok(CasOutcome::Mismatch { current }) => return found_of(current).map(Some),
                    Err(error) => Err(error),
                }
            }
        };
        match result {
            Ok(outcome) => Ok(Some(outcome)),
            Err(ClientError::NeverSent { .. } | ClientError::Rejected { .. }) => Ok(Some(Outcome::Rejected)),
            // Leave a quarter of the unknown outcomes unresolved. Those writes may still execute at any time.
            Err(ClientError::Unknown { ticket, .. }) if rand::random_ratio(3, 4) => {
                self.resolve(ticket).await.map(Some)
            }
            Err(ClientError::Unknown { .. }) => Ok(Some(Outcome::Unknown)),
            Err(error) => Err(BenchError::Failed(format!("a client received an unexpected error: {error}"))),
        }
    }

    /// Resolves the unknown outcome of a write.
    async fn resolve(&self, ticket: Ticket) -> Result<Outcome, BenchError> {
        match self.client.with_timeout(RESOLVE_TIMEOUT).resolve(ticket).await {
            Ok(Resolution::Cancelled) => Ok(Outcome::Rejected),
            Ok(Resolution::Executed(reply)) => match KvReply::decode(reply) {
                Ok(KvReply::Written { version }) => Ok(Outcome::Written { version }),
                Ok(KvReply::Mismatch { current }) => found_of(current),
                other => Err(BenchError::Failed(format!("a resolved write was answered by {other:?}"))),
            },
            Err(ClientError::Unknown { .. }) => Ok(Outcome::Unknown),
            // No session or reply is ever evicted here: there are far fewer clients than sessions, and each waits for
            // its answers.
            Err(error) => Err(BenchError::Failed(format!("failed to resolve the outcome of a write: {error}"))),
        }
    }
}

/// Formats a value with padding.
fn padded(value: u64) -> String {
    format!("{value:<PADDING$}")
}

fn found_of(found: Option<Versioned>) -> Result<Outcome, BenchError> {
    let Some(Versioned { value, version }) = found else { return Ok(Outcome::Found { version: 0, found: 0 }) };
    let number = std::str::from_utf8(&value).ok().and_then(|text| text.trim_end().parse().ok());
    let found = number.ok_or_else(|| BenchError::Failed(format!("read a value that no client wrote: {value:?}")))?;
    Ok(Outcome::Found { version, found })
}
