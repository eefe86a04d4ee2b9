//! Finds the differences between two executions of a call, and names their likely cause.

use bytes::Bytes;
use lockstep_machine::Store;
use lockstep_types::FailureCode;

use crate::probe::{Call, Effects};
use crate::report::{Cause, Mismatch, Origin, Subject, Value};

/// Returns the reply, the first key, the first event and the first timer that differ. Both calls started from the same
/// state.
pub(crate) fn calls(expected: &Call, actual: &Call) -> Vec<Mismatch> {
    let reply = Mismatch::between(Subject::Reply, Value::from(&expected.result), Value::from(&actual.result));
    let (expected, actual) = (&expected.effects, &actual.effects);
    let event = events(expected.events.iter(), actual.events.iter());
    [reply, writes(expected, actual), event, timers(expected, actual)].into_iter().flatten().collect()
}

fn writes(expected: &Effects, actual: &Effects) -> Option<Mismatch> {
    let mismatches = expected.writes.iter().chain(&actual.writes).filter_map(|(key, write)| {
        // A call that did not write the key left the value that the other call replaced.
        let value =
            |effects: &Effects| Value::of_key(effects.writes.get(key).map_or(&write.before, |own| &own.after).as_ref());
        Some((key, Mismatch::between(Subject::Key(key.clone()), value(expected), value(actual))?))
    });
    mismatches.min_by_key(|(key, _)| *key).map(|(_, mismatch)| mismatch)
}

fn timers(expected: &Effects, actual: &Effects) -> Option<Mismatch> {
    let names = expected.timers.keys().chain(actual.timers.keys());
    let name = names.filter(|name| expected.timers.get(*name) != actual.timers.get(*name)).min()?;
    let value = |effects: &Effects| match effects.timers.get(name) {
        Some(Some(delay_ms)) => Value::Delay(*delay_ms),
        Some(None) => Value::Cancelled,
        None => Value::Absent,
    };
    Some(Mismatch::new(Subject::Timer(name.clone()), value(expected), value(actual)))
}

/// Returns the first event that differs.
pub(crate) fn events<'a>(
    mut expected: impl Iterator<Item = &'a (String, Bytes)>,
    mut actual: impl Iterator<Item = &'a (String, Bytes)>,
) -> Option<Mismatch> {
    let value = |event: Option<&(String, Bytes)>| {
        event.cloned().map_or(Value::Absent, |(topic, payload)| Value::Event { topic, payload })
    };
    let pairs = std::iter::from_fn(|| Some((expected.next(), actual.next())).filter(|pair| *pair != (None, None)));
    let (number, (expected, actual)) = (1..).zip(pairs).find(|(_, (expected, actual))| expected != actual)?;
    Some(Mismatch::new(Subject::Event(number), value(expected), value(actual)))
}

/// Returns the first key that differs.
pub(crate) fn stores(expected: &Store, actual: &Store) -> Option<Mismatch> {
    let keys = expected.iter().chain(actual.iter()).map(|(key, _)| key);
    let key = keys.filter(|key| expected.get(key) != actual.get(key)).min()?;
    let subject = Subject::Key(Bytes::copy_from_slice(key));
    let value = |store: &Store| Value::of_key(store.get(key).map(|value| value.to_bytes()).as_ref());
    Some(Mismatch::new(subject, value(expected), value(actual)))
}

/// Explains why two executions differ. `earlier` are the calls that the instance of `actual` had already executed.
pub(crate) fn cause(expected: &Call, actual: &Call, earlier: Vec<Origin>) -> Cause {
    let failed_with = |call: &Call, code| call.result.as_ref().is_err_and(|failure| failure.code == code);
    let only_one = |code| failed_with(expected, code) != failed_with(actual, code);
    if earlier.is_empty() {
        Cause::Nondeterminism
    } else if only_one(FailureCode::OutOfSteps) {
        Cause::StepLimit
    } else if only_one(FailureCode::OutOfMemory) {
        Cause::MemoryLimit
    } else {
        Cause::InstanceState { earlier }
    }
}
