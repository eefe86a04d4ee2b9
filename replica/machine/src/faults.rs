//! A state machine that diverges on request, for drills and tests of divergence handling
//! (`docs/internals/protocol.md#divergence`). Never use it in production.
//!
//! It behaves like [`KeyValue`], except that the replica called NAME writes a wrong value for puts to two keys:
//!
//! - `fault/once/NAME` goes wrong only the first time in each process, like a flipped bit.
//! - `fault/always/NAME` goes wrong every time, like a non-deterministic state machine.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Failure, FeatureLevel};

use crate::key_value::{KeyValue, KeyValueInstance};
use crate::machine::{Code, Context, Instance, StateMachine, Unavailable};
use crate::store::Store;
use crate::transaction::Transaction;

/// The name of the replica that this process runs.
static THIS_PROCESS: OnceLock<String> = OnceLock::new();

/// [`KeyValue`] with injectable faults.
#[derive(Clone, Debug, Default)]
pub struct KeyValueWithFaults {
    /// Overrides the name of the process.
    name: Option<String>,
    /// The keys of the one-time faults that have already fired.
    fired: Arc<Mutex<BTreeSet<Bytes>>>,
}

impl KeyValueWithFaults {
    /// The name of this machine in a genesis.
    pub const NAME: &str = "KeyValueWithFaults";

    /// Creates the machine for the named replica. Use it when one process runs several replicas.
    pub fn named(name: String) -> Self {
        KeyValueWithFaults { name: Some(name), fired: Arc::default() }
    }

    /// Sets the name of the replica that this process runs. Only the first call has an effect.
    pub fn name_this_process(name: String) {
        let _ = THIS_PROCESS.set(name);
    }

    /// Returns the key that triggers a one-time or permanent fault on the named replica.
    pub fn key(name: &str, always: bool) -> Bytes {
        Bytes::from(format!("fault/{}/{name}", if always { "always" } else { "once" }))
    }

    /// Returns the request that this replica executes in place of `request`.
    fn altered<'a>(&self, request: &'a [u8]) -> Cow<'a, [u8]> {
        let Ok(KvRequest::Put { key, value }) = KvRequest::decode(request) else { return request.into() };
        let Some(name) = self.name.as_ref().or(THIS_PROCESS.get()) else { return request.into() };
        let goes_wrong = if *key == *Self::key(name, false) {
            // Only the first insertion of a key returns true.
            self.fired.lock().is_ok_and(|mut fired| fired.insert(Bytes::copy_from_slice(key)))
        } else {
            *key == *Self::key(name, true)
        };
        if !goes_wrong {
            return request.into();
        }

        let mut value = value.to_vec();
        match value.last_mut() {
            Some(last) => *last ^= 1,
            None => value.push(b'!'),
        }
        KvRequest::Put { key: Bytes::copy_from_slice(key), value: value.into() }.encode().to_vec().into()
    }
}

impl StateMachine for KeyValueWithFaults {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(FaultyInstance { faults: self.clone(), inner: KeyValueInstance::default() }))
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        KeyValue.check(key, value)
    }

    fn may_free_space(&self, request: &[u8]) -> bool {
        KeyValue.may_free_space(request)
    }

    fn runs_inline(&self) -> bool {
        KeyValue.runs_inline()
    }

    fn initial_level(&self) -> FeatureLevel {
        KeyValue.initial_level()
    }
}

struct FaultyInstance {
    faults: KeyValueWithFaults,
    inner: KeyValueInstance,
}

impl Instance for FaultyInstance {
    fn apply(&mut self, context: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        self.inner.apply(context, &self.faults.altered(request), transaction)
    }

    fn query(&mut self, context: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure> {
        self.inner.query(context, request, store)
    }

    fn prefetch(&self, requests: &[&[u8]], store: &Store) {
        self.inner.prefetch(requests, store);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sandbox::Sandbox;
    use crate::store::first_difference;

    /// Returns the write sets of a put to `key` on two replicas, and then of a second put on each.
    fn writes(key: &Bytes) -> [Vec<u8>; 4] {
        let machines = [KeyValueWithFaults::named("s1".into()), KeyValueWithFaults::named("s2".into())];
        [0, 1, 0, 1].map(|replica: usize| {
            let mut service = Sandbox::new(Arc::new(machines[replica].clone()));
            let request = KvRequest::Put { key: key.clone(), value: Bytes::from_static(b"value") }.encode();
            service.call(request).expect("a put never fails");
            service.executor().writes().to_vec()
        })
    }

    #[test]
    fn one_time_fault_fires_once_on_one_replica() {
        let key = KeyValueWithFaults::key("s2", false);
        let [correct, wrong, correct_again, healed] = writes(&key);
        assert_eq!(first_difference(&correct, &wrong), Some(key));
        assert_eq!((&correct, &correct), (&correct_again, &healed));
    }

    #[test]
    fn permanent_fault_always_fires_on_one_replica() {
        let [correct, wrong, correct_again, wrong_again] = writes(&KeyValueWithFaults::key("s2", true));
        assert_ne!(correct, wrong);
        assert_eq!((correct, wrong), (correct_again, wrong_again));
    }

    #[test]
    fn other_keys_trigger_no_fault() {
        let [first, second, ..] = writes(&Bytes::from_static(b"fault/once"));
        assert_eq!(first, second);
    }
}
