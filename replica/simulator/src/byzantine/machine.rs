//! The key-value machine with timers. A write to [`TIMER_KEY`] also sets a timer whose name is the written value.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use lockstep_machine::{Code, Context, Instance, KeyValueWithFaults, StateMachine, Store, Transaction, Unavailable};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Failure, FeatureLevel};

pub(super) const TIMER_KEY: &[u8] = b"timer";
const DELAY_MS: u64 = 200;

/// Whether each timer that any replica has set has fired on any replica, and the service clock of the last call.
#[derive(Clone, Debug, Default)]
pub(super) struct Timers(Arc<Mutex<BTreeMap<Vec<u8>, bool>>>, Arc<AtomicU64>);

impl Timers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, bool>> {
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub fn clock(&self) -> u64 {
        self.1.load(Ordering::Relaxed)
    }

    /// Returns the number of timers that have fired, or of those that have not.
    pub fn count(&self, has_fired: bool) -> usize {
        self.lock().values().filter(|fired| **fired == has_fired).count()
    }
}

#[derive(Debug)]
pub(super) struct TimerMachine {
    pub runs_inline: bool,
    pub timers: Timers,
}

impl StateMachine for TimerMachine {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        let key_value = KeyValueWithFaults::named(String::new()).instantiate(None)?;
        Ok(Box::new(TimerInstance { key_value, timers: self.timers.clone() }))
    }

    fn runs_inline(&self) -> bool {
        self.runs_inline
    }

    fn initial_level(&self) -> FeatureLevel {
        FeatureLevel::MACHINES
    }
}

struct TimerInstance {
    key_value: Box<dyn Instance>,
    timers: Timers,
}

impl Instance for TimerInstance {
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        self.timers.1.fetch_max(context.clock, Ordering::Relaxed);
        if let Ok(KvRequest::Put { key, value }) = KvRequest::decode(Bytes::copy_from_slice(request))
            && key == TIMER_KEY
        {
            transaction.set_timer(value.to_vec(), DELAY_MS)?;
            self.timers.lock().entry(value.into()).or_default();
        }
        self.key_value.apply(context, request, transaction)
    }

    fn query(&mut self, context: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure> {
        self.key_value.query(context, request, store)
    }

    fn on_timer(&mut self, _: &Context, name: &[u8], transaction: &mut Transaction) -> Result<(), Failure> {
        self.timers.lock().insert(name.to_vec(), true);
        transaction.put(b"~fired", name)
    }
}
