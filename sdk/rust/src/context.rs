//! The information about a call, and its access to the replicated state.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

#[cfg(target_family = "wasm")]
use crate::abi::Host;
use crate::encoding::{decode, encode, to_json};
#[cfg(not(target_family = "wasm"))]
use crate::testing::Host;
use crate::{Caller, Message};

pub(crate) type Entry = (Vec<u8>, Vec<u8>);

/// The text that [`Entries::json`] has returned in one call for keys that are not UTF-8.
type LossyKeys = Mutex<BTreeSet<Vec<u8>>>;

/// Describes one call and gives it access to the replicated state. It is the same on every replica.
///
/// A method that exceeds a limit fails the call and does not return.
pub struct Context {
    /// Increases with every request, timer and migration. A query gets the number of the last such call.
    pub sequence: u64,
    /// The current time, in milliseconds since 1970, also in a query. It never goes back between calls.
    pub time_ms: u64,
    /// Counts the activations of code, from 1.
    pub version: u64,
    random: Cell<u64>,
    host: Host,
    /// Iterators refer to this weakly, and so notice the end of the call.
    lossy_keys: OnceLock<Arc<LossyKeys>>,
}

impl Context {
    pub(crate) fn new(host: Host, sequence: u64, time_ms: u64, seed: u64, version: u64) -> Self {
        Context { sequence, time_ms, version, random: Cell::new(seed), host, lossy_keys: OnceLock::new() }
    }

    /// Refuses text that stands for a binary key, because it would name another entry.
    fn exact<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let is_lossy = self.lossy_keys.get().is_some_and(|keys| keys.lock().is_ok_and(|keys| keys.contains(key)));
        assert!(!is_lossy, "key \"{}\" was decoded from invalid UTF-8; iterate without json()", key.escape_ascii());
        key
    }

    /// Returns the verified sender of the request.
    pub fn caller(&self) -> Caller {
        self.host.caller()
    }

    /// Returns the next of a series of random numbers that differs for each `sequence`. They are not secret.
    pub fn random(&self) -> u64 {
        // SplitMix64, which all SDKs use.
        let z = self.random.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        self.random.set(z);
        let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns the value of a key.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        self.host.get(self.exact(key.as_ref()))
    }

    /// Returns the decoded value of a key.
    ///
    /// # Panics
    /// If the value does not fit the type.
    #[track_caller]
    pub fn get_json<T: DeserializeOwned>(&self, key: impl AsRef<[u8]>) -> Option<T> {
        Some(decode_stored(key.as_ref(), &self.get(&key)?))
    }

    /// Sets a key to a value.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.host.put(self.exact(key.as_ref()), value.as_ref());
    }

    /// Sets a key to the JSON form of a value.
    ///
    /// # Panics
    /// If a part would not be read as an equal value, such as NaN or `Some(None)`. The message has its path.
    #[track_caller]
    pub fn put_json(&mut self, key: impl AsRef<[u8]>, value: &(impl Serialize + ?Sized)) {
        self.put(key, encode(value, true));
    }

    /// Is [`put_json`](Self::put_json), but first decodes the JSON and compares the result with the value.
    ///
    /// This finds the losses that depend on `Deserialize`, which `put_json` cannot call: an untagged enum that returns
    /// as another variant, a skipped field, and a 128-bit integer inside a type with `tag`, `flatten` or `untagged`.
    ///
    /// # Panics
    /// If [`get_json`](Self::get_json) would not return an equal value.
    #[track_caller]
    pub fn put_json_checked<T: Serialize + DeserializeOwned + PartialEq>(&mut self, key: impl AsRef<[u8]>, value: &T) {
        let (key, json) = (key.as_ref(), encode(value, true));
        let is_equal = decode_stored::<T>(key, &json) == *value;
        assert!(is_equal, "JSON cannot keep the value of key \"{}\": it would be read as another", key.escape_ascii());
        self.put(key, json);
    }

    /// Removes a key, if it exists.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.host.delete(self.exact(key.as_ref()));
    }

    /// Iterates from `start` up to but excluding `end`.
    pub fn range(&self, start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Entries {
        Entries::new(self, start.as_ref(), Some(end.as_ref().to_vec()))
    }

    /// Iterates over the keys that start with `prefix`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Entries {
        let prefix = prefix.as_ref();
        let last = prefix.iter().rposition(|byte| *byte != 0xff);
        Entries::new(self, prefix, last.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat()))
    }

    /// Appends an event to the service's history. The topic consists of 1 to 128 visible ASCII characters.
    pub fn emit(&mut self, topic: &str, payload: impl AsRef<[u8]>) {
        self.host.emit(topic, payload.as_ref());
    }

    /// Emits the JSON form of a value.
    #[track_caller]
    pub fn emit_json(&mut self, topic: &str, payload: &(impl Serialize + ?Sized)) {
        self.emit(topic, to_json(payload));
    }

    /// Makes Lockstep call [`Machine::on_timer`](crate::Machine::on_timer) no sooner than after `delay`. This replaces
    /// a timer of the same name.
    pub fn set_timer(&mut self, name: &str, delay: Duration) {
        self.host.set_timer(name, delay.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX));
    }

    /// Cancels a timer, if it is set.
    pub fn cancel_timer(&mut self, name: &str) {
        self.host.cancel_timer(name);
    }

    /// Queues a message to a declared destination, and returns its id. If the call succeeds, a worker delivers the
    /// message, and [`Machine::on_answer`](crate::Machine::on_answer) gets the result. An invalid one fails the call.
    pub fn send(&mut self, destination: &str, message: Message) -> u64 {
        self.host.send(destination, message)
    }

    /// Makes Lockstep run one of [`Machine::BACKFILLS`](crate::Machine::BACKFILLS) on each key that starts with
    /// `prefix`, between other calls. This replaces a running backfill of the same name.
    pub fn start_backfill(&mut self, name: &str, prefix: impl AsRef<[u8]>) {
        self.host.start_backfill(name, prefix.as_ref());
    }

    /// Writes a line to the replica's log. The output of `println!` is discarded.
    pub fn log(&self, text: impl Display) {
        self.host.log(&text.to_string());
    }
}

/// Keys and values in byte order. The iterator reads ahead, so a loop may miss its own changes to later keys.
#[must_use]
pub struct Entries {
    host: Host,
    call: Weak<LossyKeys>,
    page: std::vec::IntoIter<Entry>,
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    /// The size of the next page. The first is small, because many loops need only one entry.
    limit: u32,
}

impl Entries {
    fn new(context: &Context, start: &[u8], end: Option<Vec<u8>>) -> Self {
        let call = Arc::downgrade(context.lossy_keys.get_or_init(Arc::default));
        Entries { host: context.host.clone(), call, page: Vec::new().into_iter(), start: start.to_vec(), end, limit: 4 }
    }

    /// Decodes the keys as text and the values as JSON. The iterator panics if a value does not fit the type.
    ///
    /// Invalid UTF-8 in a key becomes U+FFFD, and the context refuses that text as a key.
    pub fn json<T: DeserializeOwned>(self) -> impl Iterator<Item = (String, T)> {
        let call = self.call.clone();
        self.map(move |(key, value)| {
            let value = decode_stored(&key, &value);
            let text = String::from_utf8(key).unwrap_or_else(|error| {
                let text = String::from_utf8_lossy(error.as_bytes()).into_owned();
                let keys = call.upgrade().expect("the call is running");
                keys.lock().expect("nothing panics with the lock").insert(text.clone().into_bytes());
                text
            });
            (text, value)
        })
    }
}

impl Iterator for Entries {
    type Item = Entry;

    fn next(&mut self) -> Option<Entry> {
        assert!(self.call.strong_count() > 0, "the iterator belongs to a call that has ended");
        self.page.next().or_else(|| {
            let page = self.host.scan(&self.start, self.end.as_deref(), self.limit);
            self.start = [&page.last()?.0[..], &[0]].concat();
            self.limit = (4 * self.limit).min(256);
            self.page = page.into_iter();
            self.page.next()
        })
    }
}

#[track_caller]
fn decode_stored<T: DeserializeOwned>(key: &[u8], value: &[u8]) -> T {
    match decode(value) {
        Ok(value) => value,
        Err(error) => panic!("cannot decode the value of key \"{}\": {error}", key.escape_ascii()),
    }
}
