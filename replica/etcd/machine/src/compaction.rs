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

/// Makes `revision` the oldest one that new reads and watches may use, and schedules the removal of older events.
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
    let is_scheduled = head.sweep_to > head.compacted;
    if !head.is_reclaimable() || is_scheduled {
        return Ok(());
    }
    schedule(transaction, Head { sweep_to: head.compacted + 1, ..head })
}

/// Returns whether [`Request::Reclaim`](crate::Request) would free more than this many bytes of the quota.
pub fn reclaims_more_than(view: View<'_>, bytes: u64) -> bool {
    let head = view.head();
    let size_of_entry =
        |key: Vec<u8>| view.get(&key).map_or(0, |value| ENTRY_OVERHEAD + (key.len() + value.len()) as u64);
    let mut freed = 0;
    let mut obsolete = Vec::new();
    for event in view.events(head.retained) {
        if event.meta.position.revision > head.compacted {
            break;
        }
        list_obsolete(view, &event, &mut obsolete);
        freed += obsolete.drain(..).map(size_of_entry).sum::<u64>();
        if freed > bytes {
            return true;
        }
    }
    false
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

    for key in &obsolete {
        transaction.delete(key)?;
    }
    head.retained = next.unwrap_or(end).max(head.retained);
    if next.is_none() {
        // This removal is complete. A compaction that has arrived in the meantime gets a delay of its own.
        return schedule(transaction, head);
    }
    transaction.set_timer(TIMER.to_vec(), 0)?;
    transaction.put(&[HEAD], head.encode())
}

/// Adds the entries that the compaction of an event removes: the previous event of its key, and a delete itself.
fn list_obsolete(view: View<'_>, event: &StoredEvent<'_>, obsolete: &mut Vec<Vec<u8>>) {
    if let Some(previous) = view.event(event.meta.previous) {
        obsolete.push(previous.meta.position.key(EVENT).to_vec());
        if previous.may_overflow() {
            obsolete.push(previous.meta.position.key(OVERFLOW).to_vec());
        }
    }
    if event.meta.is_delete() {
        obsolete.push(event.meta.position.key(EVENT).to_vec());
        // The key's entry stays if the key has had a later event.
        let is_newest = view.newest(event.key()) == Some(event.meta);
        if is_newest {
            obsolete.push(layout::key_entry(event.key()));
        }
    }
}
