//! The queue of future events. Events are ordered by time, and by insertion order within the same time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::Micros;

/// A priority queue of events by simulated time.
pub(crate) struct EventQueue<T> {
    /// The time, insertion number and index in `events` of each event. Events are large, so the heap holds only their
    /// indexes.
    due: BinaryHeap<Reverse<(Micros, u32, u32)>>,
    events: Vec<Option<T>>,
    /// The unused indexes of `events`.
    free: Vec<u32>,
    added: u32,
}

impl<T> EventQueue<T> {
    pub fn new() -> Self {
        EventQueue { due: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), added: 0 }
    }

    pub fn push(&mut self, at: Micros, event: T) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() as u32 - 1
        });
        self.events[place as usize] = Some(event);
        self.added = self.added.checked_add(1).expect("a run has fewer than 2^32 events");
        self.due.push(Reverse((at, self.added, place)));
    }

    /// Returns the number of events that were ever added.
    pub fn added(&self) -> u32 {
        self.added
    }

    /// Removes the earliest event and returns it with its time.
    pub fn pop(&mut self) -> Option<(Micros, T)> {
        let Reverse((at, _, place)) = self.due.pop()?;
        self.free.push(place);
        Some((at, self.events[place as usize].take().expect("the heap refers only to stored events")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_events_keep_insertion_order() {
        let mut queue = EventQueue::new();
        queue.push(1, 'a');
        queue.push(5, 'c');
        assert_eq!(queue.pop(), Some((1, 'a')));
        queue.push(5, 'd');
        queue.push(2, 'b');
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(), [(2, 'b'), (5, 'c'), (5, 'd')]);
    }
}
