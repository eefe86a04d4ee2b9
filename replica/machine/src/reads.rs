//! What a query has read and what a block has changed. A live query runs again when the two meet.
//!
//! Both name *places*: a byte for the store, and then a key of the machine or an entry of an index. Neither is part of
//! the replicated state. Each may include more than is true, which costs only a needless run, but never less.
//!
//! A query's places are kept as *spans*, which exclude their end. With `R` for the byte of the machine's store:
//!
//! ```text
//! the query reads       span                a block writes   the query runs again
//! the key `cart`        R cart .. R cart\0  carts            no
//! the prefix `item/`    R item/ .. R item0  item/7           yes
//! ```

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{DecodeError, Failure, Height, Outcome};

use crate::index::ENTRIES;
use crate::store::Store;

const RECORD: u8 = 0;
const ENTRY: u8 = 1;

/// The most spans of a query. Beyond that, those that lie closest together are joined.
const SPANS_MAX: usize = 256;
/// The size to which the bounds of a span are cut.
pub const BOUND_BYTES_MAX: usize = 192;
/// The size of a block's places above which it counts as changing everything.
const CHANGED_BYTES_MAX: usize = 1 << 20;

/// A first place, and the first one after the span.
type Span = (Vec<u8>, Vec<u8>);

/// Collects what a query reads. The stores that the machine gets share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recorder(Arc<Mutex<Recorded>>);

#[derive(Debug, Default)]
struct Recorded {
    spans: Vec<Span>,
    has_read_caller: bool,
}

impl Recorder {
    fn lock(&self) -> MutexGuard<'_, Recorded> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the keys of a store from `start` up to but excluding `end`, or up to the end of that store.
    fn add(&self, store: u8, start: &[u8], end: Option<&[u8]>) {
        // The byte for the store counts toward the size of a bound.
        let cut = |key: &[u8]| [&[store], &key[..key.len().min(BOUND_BYTES_MAX - 1)]].concat();
        let end = match end {
            Some(end) if end <= start => return,
            Some(end) if end.len() < BOUND_BYTES_MAX => cut(end),
            // Cutting lowers a bound. That widens a span at its start, but would narrow it at its end.
            Some(long_end) => after_all(cut(long_end)),
            None => after_all(vec![store]),
        };

        let spans = &mut self.lock().spans;
        spans.push((cut(start), end));
        if spans.len() >= 4 * SPANS_MAX {
            compact(spans);
        }
    }

    /// Takes what has been recorded, and returns it together with the query's result.
    pub fn finish(&self, height: Height, result: Result<Bytes, Failure>) -> Traced {
        let Recorded { mut spans, has_read_caller } = std::mem::take(&mut *self.lock());
        compact(&mut spans);
        let mut out = Writer::default();
        for (start, end) in &spans {
            out.bytes(start).bytes(end);
        }
        Traced { height, reads: ReadSet(out.finish().into()), has_read_caller, result }
    }
}

/// Returns the least place above all that start with this one.
fn after_all(mut place: Vec<u8>) -> Vec<u8> {
    // The highest byte cannot be raised, so the one before it is.
    while place.pop_if(|byte| *byte == u8::MAX).is_some() {}
    *place.last_mut().expect("a place starts with its store") += 1;
    place
}

/// Sorts the spans, and joins them until at most [`SPANS_MAX`] are left.
fn compact(spans: &mut Vec<Span>) {
    spans.sort_unstable();
    join(spans, |_, _| false);
    if spans.len() <= SPANS_MAX {
        return;
    }

    // A gap counts as narrower the more bytes its two sides share. Fewer than `SPANS_MAX` gaps are below the threshold,
    // and only those stay.
    let mut gaps: Vec<usize> = spans.windows(2).map(|pair| shared_bytes(&pair[0].1, &pair[1].0)).collect();
    let (_, &mut threshold, _) = gaps.select_nth_unstable(SPANS_MAX - 1);
    join(spans, |end, next_start| shared_bytes(end, next_start) >= threshold);
}

/// Joins each of the sorted spans with the next, if they touch or if `is_close` holds for the two sides of their gap.
fn join(spans: &mut Vec<Span>, is_close: impl Fn(&[u8], &[u8]) -> bool) {
    // `dedup_by` passes the later span first, and removes that one if the closure returns true.
    spans.dedup_by(|(next_start, next_end), (_, end)| {
        let is_joined = *next_start <= *end || is_close(end, next_start);
        if is_joined && next_end > end {
            std::mem::swap(end, next_end);
        }
        is_joined
    });
}

/// Returns the length of the common prefix.
fn shared_bytes(left: &[u8], right: &[u8]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}

/// A machine that offers live queries reports each of its reads here. Outside such a query, these methods do nothing.
impl Store {
    /// Reports the lookup of a key, whether or not it exists.
    #[inline]
    pub fn note_key(&self, key: &[u8]) {
        if self.recorder.is_some() {
            self.note_range(key, Some(&[key, &[0]].concat()));
        }
    }

    /// Reports that a result depends on the keys from `start` up to but excluding `end`.
    pub fn note_range(&self, start: &[u8], end: Option<&[u8]>) {
        if let Some(recorder) = &self.recorder {
            recorder.add(RECORD, start, end);
        }
    }

    /// Reports that the machine has asked for its caller, so the result is not for others.
    pub fn note_caller(&self) {
        if let Some(recorder) = &self.recorder {
            recorder.lock().has_read_caller = true;
        }
    }

    /// Like [`Store::note_range`], for the entries of an index.
    pub(crate) fn note_entries(&self, start: &[u8], end: &[u8]) {
        if let Some(recorder) = &self.recorder {
            recorder.add(ENTRY, start, Some(end));
        }
    }
}

/// The places that a query has read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadSet(Bytes);

impl ReadSet {
    /// Returns whether a change at this place can affect the result.
    pub fn contains(&self, place: &[u8]) -> bool {
        // The spans are sorted and disjoint, so only the first one that ends after the place can contain it.
        let Some((start, _)) = self.spans().find(|(_, end)| place < *end) else { return false };
        start <= place
    }

    /// Iterates over prefixes, one of which each place in the set has. None is longer than [`BOUND_BYTES_MAX`].
    pub fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        self.spans().map(|(start, end)| {
            let shared = shared_bytes(start, end);
            // A scan of the prefix `a/` ends at `a0`, and yet has nothing that does not start with `a/`.
            let ends_at_next_byte =
                end.len() == shared + 1 && start.get(shared).is_some_and(|byte| end[shared] - byte == 1);
            let prefix_bytes = if ends_at_next_byte { shared + 1 } else { shared };
            &start[..prefix_bytes]
        })
    }

    /// Returns the encoded set.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    fn spans(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut reader = Reader::new(&*self.0);
        std::iter::from_fn(move || {
            let start = reader.bytes("start").ok()?;
            let end = reader.bytes("end").ok()?;
            Some((start, end))
        })
    }
}

/// The result of a query, and what it depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Traced {
    /// The height of the state that it has read.
    pub height: Height,
    /// What it has read of that state.
    pub reads: ReadSet,
    /// Whether the result may depend on more of the caller than its role.
    pub has_read_caller: bool,
    /// The reply or the failure.
    pub result: Result<Bytes, Failure>,
}

impl Traced {
    /// Returns the form in which the engine passes this on, as the reply to a read. It never leaves the process.
    pub fn encode(&self) -> Bytes {
        let Traced { height, reads, has_read_caller, result } = self;
        let outcome = Outcome::from(result.clone());
        Writer::encode(|out| out.height(*height).bytes(&reads.0).u8((*has_read_caller).into()).raw(&outcome.encode()))
    }

    /// Reads the result of [`Traced::encode`], and shares no memory with it.
    ///
    /// # Errors
    /// The bytes are something else.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let height = reader.height("height")?;
        let reads = ReadSet(Bytes::copy_from_slice(reader.bytes("reads")?));
        let has_read_caller = reader.flag("caller")?;
        let outcome = reader.raw(reader.remaining(), "result")?;
        let result = match Outcome::decode(Bytes::copy_from_slice(outcome))? {
            Outcome::Replied { reply } => Ok(reply),
            Outcome::Failed { failure } => Err(failure),
            _ => return Err(DecodeError::OutOfRange { what: "result" }),
        };
        Ok(Traced { height, reads, has_read_caller, result })
    }
}

/// What a block has changed for queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Changed {
    /// The encoded places.
    Places(Bytes),
    /// The code, or too many places to list.
    Everything,
}

impl Changed {
    /// No query can tell that the block was applied, unless it reads the time or the number of the last call.
    pub const NOTHING: Changed = Changed::Places(Bytes::new());

    /// Collects the places that a block has written: all in the machine's store, and the entries of indexes.
    pub(crate) fn of(records: &Store, system: &Store) -> Self {
        let written_records = records.written_keys().map(|key| (RECORD, key));
        let written_entries = system.written_keys().filter(|key| key.first() == Some(&ENTRIES)).map(|key| (ENTRY, key));

        let mut out = Writer::default();
        let mut bytes = 0;
        for (store, key) in written_records.chain(written_entries) {
            // A cut place is in every span that the whole one is in, because the bounds are cut too.
            let key = &key[..key.len().min(BOUND_BYTES_MAX)];
            out.nested(|place| {
                place.u8(store).raw(key);
            });
            bytes += key.len();
            if bytes > CHANGED_BYTES_MAX {
                return Changed::Everything;
            }
        }
        Changed::Places(out.finish().into())
    }

    /// Iterates over the places, or returns `None` if everything has changed.
    pub fn places(&self) -> Option<impl Iterator<Item = &[u8]>> {
        let Changed::Places(places) = self else { return None };
        let mut reader = Reader::new(&**places);
        Some(std::iter::from_fn(move || reader.bytes("place").ok()))
    }

    /// Returns whether a query with these reads may now have another result.
    pub fn affects(&self, reads: &ReadSet) -> bool {
        match self.places() {
            Some(mut places) => places.any(|place| reads.contains(place)),
            None => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Keys from few bytes meet often. Some are about as long as a bound may be.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let tail = vec(prop::sample::select(vec![0, 1, 2, 254, 255]), 0..7);
        (prop::sample::select(vec![0, 0, BOUND_BYTES_MAX - 4]), prop::sample::select(vec![1, 255]), tail)
            .prop_map(|(length, byte, tail)| [vec![byte; length], tail].concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn write_to_what_was_read_is_found_under_a_prefix(
            ranges in vec((key(), prop::option::weighted(0.9, key())), 0..3),
            keys in prop_oneof![vec(key(), 0..4), vec(key(), 1100)],
            others in vec(key(), 40),
        ) {
            let (mut store, recorder) = (Store::default(), Recorder::default());
            store.recorder = Some(recorder.clone());
            ranges.iter().for_each(|(start, end)| store.note_range(start, end.as_deref()));
            keys.iter().for_each(|key| store.note_key(key));
            let traced = recorder.finish(Height::ZERO, Ok(Bytes::new()));
            prop_assert_eq!(&Traced::decode(&traced.encode()).unwrap(), &traced);
            prop_assert!(traced.reads.spans().count() <= SPANS_MAX);

            let is_exact = keys.len() < 4 && ranges.iter().all(|(start, end)| start.len().max(end.as_ref().map_or(0, Vec::len)) < 8)
                && keys.iter().all(|key| key.len() < 8);
            for key in others.iter().chain(keys.iter().take(40)) {
                store.begin();
                store.put(key, &[]);
                let changed = Changed::of(&store, &Store::default());
                let was_read = keys.contains(key)
                    || ranges.iter().any(|(start, end)| start <= key && end.as_ref().is_none_or(|end| key < end));
                let place = changed.places().unwrap().next().unwrap();
                let is_found = changed.affects(&traced.reads) && traced.reads.prefixes().any(|it| place.starts_with(it));
                prop_assert!(is_found == was_read || (is_found && !is_exact), "{key:?}");
            }
        }
    }
}
