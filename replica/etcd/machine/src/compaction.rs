//! Compaction. It takes effect for new reads and watches at once, and a timer then removes the events in small steps.
//!
//! The removal starts after a delay. A replica may apply a write and a later compaction together, and it still needs the
//! history to render the write's response and to notify its watchers.

use lockstep_machine::Transaction;
use lockstep_types::Failure;
use lockstep_types::quota::ENTRY_OVERHEAD;

use crate::Error;
use crate::layout::{self, EVENT, HEAD, Head, OVERFLOW, Position};
use crate::view::{StoredEvent, View};

/// The name of the timer.
pub(crate) const TIMER: &[u8] = b"c";
/// The milliseconds for which compacted events are kept at least.
const DELAY_MS: u64 = 500;
/// The number of events that one step visits.
pub(crate) const STEP_EVENTS: usize = 2048;

pub(crate) fn compact(transaction: &mut Transaction, revision: i64) -> Result<(), Failure> {
    let before = View::Live(transaction.store()).head();
    if revision <= before.compacted {
        return Err(Error::Compacted.into());
    }
    if revision > before.revision {
        return Err(Error::FutureRevision.into());
    }
    let head = Head { compacted: revision, ..before };
    // A removal that is under way continues with the new revision when it has finished.
    if before.is_compacting() { transaction.put(&[HEAD], head.encode()) } else { schedule(transaction, head) }
}

/// Extends the removal to the events of the last compaction's own revision.
pub(crate) fn reclaim(transaction: &mut Transaction) -> Result<(), Failure> {
    let head = View::Live(transaction.store()).head();
    if !head.is_reclaimable() || head.sweep_to > head.compacted {
        return Ok(());
    }
    schedule(transaction, Head { sweep_to: head.compacted + 1, ..head })
}

/// Returns whether [`Request::Reclaim`](crate::Request) would free more than this many bytes of the quota.
pub fn reclaims_more_than(view: View<'_>, bytes: u64) -> bool {
    let (head, mut freed, mut obsolete) = (view.head(), 0, Vec::new());
    view.events(head.retained).take_while(|event| event.meta.position.revision <= head.compacted).any(|event| {
        list_obsolete(view, &event, &mut obsolete);
        let size = |key: Vec<u8>| view.get(&key).map_or(0, |value| ENTRY_OVERHEAD + (key.len() + value.len()) as u64);
        freed += obsolete.drain(..).map(size).sum::<u64>();
        freed > bytes
    })
}

/// Stores the head, and starts the delay if there are events to remove.
fn schedule(transaction: &mut Transaction, mut head: Head) -> Result<(), Failure> {
    if head.is_compacting() {
        head.sweep_to = head.sweep_to.max(head.compacted);
        transaction.set_timer(TIMER.to_vec(), DELAY_MS)?;
    }
    transaction.put(&[HEAD], head.encode())
}

/// Visits the next compacted events. The events of the compaction's own revision stay, together with the values that
/// they replaced, for the watches that have yet to deliver them.
pub(crate) fn step(transaction: &mut Transaction) -> Result<(), Failure> {
    let view = View::Live(transaction.store());
    let mut head = view.head();
    let end = Position::first(head.sweep_to);
    let mut events = view.events(head.retained).take_while(|event| event.meta.position < end);
    let mut obsolete = Vec::new();
    for event in events.by_ref().take(STEP_EVENTS) {
        list_obsolete(view, &event, &mut obsolete);
    }
    let next = events.next().map(|event| event.meta.position);
    drop(events);
    obsolete.iter().try_for_each(|key| transaction.delete(key).map(drop))?;
    head.retained = next.unwrap_or(end).max(head.retained);
    if next.is_none() {
        return schedule(transaction, head);
    }
    transaction.set_timer(TIMER.to_vec(), 0)?;
    transaction.put(&[HEAD], head.encode())
}

/// Adds the entries that the compaction of an event removes: the previous event of its key, and a delete itself.
fn list_obsolete(view: View<'_>, event: &StoredEvent<'_>, obsolete: &mut Vec<Vec<u8>>) {
    if let Some(previous) = view.event(event.meta.previous) {
        obsolete.push(previous.meta.position.key(EVENT).to_vec());
        obsolete.extend(previous.may_overflow().then(|| previous.meta.position.key(OVERFLOW).to_vec()));
    }
    if event.meta.is_delete() {
        obsolete.push(event.meta.position.key(EVENT).to_vec());
        obsolete.extend((view.newest(event.key()) == Some(event.meta)).then(|| layout::key_entry(event.key())));
    }
}
