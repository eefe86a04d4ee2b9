//! What is to come, by its time; at one moment in the order in which it was added.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::Micros;

/// Events that wait for their time.
pub(super) struct Agenda<T> {
    /// Time, number, and place in `events`: those are large, and so stay where they are while the heap is sorted.
    due: BinaryHeap<Reverse<(Micros, u32, u32)>>,
    events: Vec<Option<T>>,
    /// Places in `events` that hold none.
    free: Vec<u32>,
    added: u32,
}

impl<T> Agenda<T> {
    pub fn new() -> Self {
        Agenda { due: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), added: 0 }
    }

    pub fn push(&mut self, at: Micros, event: T) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() as u32 - 1
        });
        self.events[place as usize] = Some(event);
        self.added = self.added.checked_add(1).expect("the longest run has millions of events");
        self.due.push(Reverse((at, self.added, place)));
    }

    /// How many were ever added.
    pub fn added(&self) -> u32 {
        self.added
    }

    /// The next one, and its time.
    pub fn pop(&mut self) -> Option<(Micros, T)> {
        let Reverse((at, _, place)) = self.due.pop()?;
        self.free.push(place);
        Some((at, self.events[place as usize].take().expect("what is due has its place")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agenda_events_of_one_moment_keep_their_order_though_places_are_used_again() {
        let mut agenda = Agenda::new();
        agenda.push(1, 'a');
        agenda.push(5, 'c');
        assert_eq!(agenda.pop(), Some((1, 'a')));
        agenda.push(5, 'd');
        agenda.push(2, 'b');
        assert_eq!(std::iter::from_fn(|| agenda.pop()).collect::<Vec<_>>(), [(2, 'b'), (5, 'c'), (5, 'd')]);
    }
}
