//! The workload. Several clients run put, get and compare-and-set on the same few keys, and record every call and its
//! outcome.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lockstep_bench::BenchError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::api::Api;
use crate::changes::{Changes, reconcile};
use crate::group::RECOVERY_TIMEOUT;
use crate::history::{Call, Operation, Outcome};
use crate::service::Endpoints;
use crate::tally::Tally;

/// The number of concurrent clients.
const CLIENTS: u32 = 6;
/// The number of keys that they contend for.
const KEYS: u32 = 4;
/// The longest pause between two calls of a client. The pauses leave CPU time for the other groups.
const PAUSE_MICROS: u64 = 6000;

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
    pub(crate) async fn changed(&self, endpoints: &Endpoints) -> Result<u64, BenchError> {
        let mut api = Api::connect(endpoints, CLIENTS)?;
        let mut changed = 0;
        for (key, FinalState { versions, value }) in &self.0 {
            let (version, found) = read(&mut api, key).await?;
            let same = versions.contains(&version) && (version > *versions.start() || found == *value);
            changed += u64::from(!same);
        }
        api.close().await;
        Ok(changed)
    }
}

/// Reads a key until the service answers. Returns its version and its value.
async fn read(api: &mut Api, key: &str) -> Result<(u64, u64), BenchError> {
    let began = Instant::now();
    while began.elapsed() < RECOVERY_TIMEOUT {
        if let Outcome::Found { version, found } = api.request(key, &Call::Get).await? {
            return Ok((version, found));
        }
        sleep(Duration::from_micros(PAUSE_MICROS)).await;
    }
    Err(BenchError::Failed(format!("no read of {key} was answered for {RECOVERY_TIMEOUT:?}")))
}

/// The clients of one round.
pub(crate) struct Clients {
    round: Arc<Round>,
    endpoints: Endpoints,
    /// The [`Api::name`] of each client.
    apis: Vec<&'static str>,
    acknowledged: UnboundedReceiver<Acknowledged>,
    tasks: JoinSet<Result<Vec<Operation>, BenchError>>,
}

/// The state that the clients of a round share.
struct Round {
    number: u32,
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
    pub(crate) fn start(endpoints: &Endpoints, number: u32) -> Result<Self, BenchError> {
        let round = Arc::new(Round {
            number,
            zero: Instant::now(),
            versions: Default::default(),
            values: AtomicU64::new(1),
            stop: AtomicBool::new(false),
        });
        let (sender, acknowledged) = unbounded_channel();
        let (mut tasks, mut apis) = (JoinSet::new(), Vec::new());
        for number in 0..CLIENTS {
            let api = Api::connect(endpoints, number)?;
            apis.push(api.name());
            tasks.spawn(call(number, api, Arc::clone(&round), sender.clone()));
        }
        Ok(Clients { round, endpoints: endpoints.clone(), apis, acknowledged, tasks })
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
        &mut self,
        finished: &mut FinishedRounds,
        tally: &mut Tally,
    ) -> Result<(Vec<Operation>, BTreeMap<u32, u64>), BenchError> {
        let (mut history, result) = self.stop().await;
        result?;
        for (client, api) in (0..).zip(&self.apis) {
            let is_answered = |one: &&Operation| matches!(one.outcome, Outcome::Written { .. } | Outcome::Found { .. });
            tally.checked(api, history.iter().filter(|one| one.client == client).filter(is_answered).count() as u64);
        }
        let (mut api, mut last) = (Api::connect(&self.endpoints, CLIENTS)?, BTreeMap::new());
        for key in 0..KEYS {
            let begin = Instant::now();
            let (version, value) = read(&mut api, &self.round.key(key)).await?;
            last.insert(key, version);
            let later = history.iter().filter(|one| one.key == key && one.outcome == Outcome::Unknown).count() as u64;
            tally.unknown += later;
            finished.0.insert(self.round.key(key), FinalState { versions: version..=version + later, value });
            history.push(self.round.operation(
                CLIENTS,
                key,
                begin,
                Call::Get,
                Outcome::Found { version, found: value },
            ));
        }
        api.close().await;
        Ok((history, last))
    }

    /// Waits until the watcher has seen the `last` version of each key, and [`reconcile`]s the history with its events.
    pub(crate) async fn reconcile(
        &self,
        history: &mut [Operation],
        last: &BTreeMap<u32, u64>,
        changes: &Changes,
    ) -> Result<(), BenchError> {
        for (&key, &last) in last {
            let name = self.round.key(key);
            let versions = timeout(RECOVERY_TIMEOUT, changes.versions(&name, last)).await;
            let versions =
                versions.map_err(|_| BenchError::Failed(format!("no watch shows version {last} of {name}")))?;
            let versions: Vec<_> = versions.into_iter().map(|(value, at)| (value, self.round.micros(at))).collect();
            history.iter_mut().filter(|one| one.key == key).try_for_each(|one| reconcile(one, &versions))?;
        }
        Ok(())
    }
}

impl Round {
    fn key(&self, key: u32) -> String {
        format!("round-{}/{key}", self.number)
    }

    fn value(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    fn micros(&self, moment: Instant) -> u64 {
        u64::try_from((moment - self.zero).as_micros()).expect("a run's microseconds fit in 64 bits")
    }

    /// Describes a call that has just ended.
    fn operation(&self, client: u32, key: u32, begin: Instant, call: Call, outcome: Outcome) -> Operation {
        Operation { client, key, begin: self.micros(begin), end: self.micros(Instant::now()), call, outcome }
    }
}

/// Makes random calls until the round ends, and returns them with their outcomes.
async fn call(
    client: u32,
    mut api: Api,
    round: Arc<Round>,
    acknowledged: UnboundedSender<Acknowledged>,
) -> Result<Vec<Operation>, BenchError> {
    let mut history = Vec::new();
    while !round.stop.load(Ordering::Relaxed) {
        let key = rand::random_range(0..KEYS);
        let seen = &round.versions[key as usize];
        let call = match rand::random_range(0..10) {
            0..3 => Call::Get,
            3..7 => Call::Put { value: round.value() },
            _ => Call::CompareAndSet { expected: seen.load(Ordering::Relaxed), value: round.value() },
        };
        let begin = Instant::now();
        let outcome = api.request(&round.key(key), &call).await?;
        if let Outcome::Written { version } | Outcome::Found { version, .. } = outcome {
            seen.fetch_max(version, Ordering::Relaxed);
        }
        if matches!(outcome, Outcome::Written { .. }) {
            // The receiver is gone only when the round is ending.
            let _ = acknowledged.send(Acknowledged { begin, end: Instant::now() });
        }
        history.push(round.operation(client, key, begin, call, outcome));
        sleep(Duration::from_micros(rand::random_range(0..PAUSE_MICROS))).await;
    }
    api.close().await;
    Ok(history)
}
