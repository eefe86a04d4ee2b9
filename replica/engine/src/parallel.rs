//! Overlaps the parts of one blocking operation, if the disk [allows threads](Disk::allows_threads).
//!
//! The results are those of running the parts in order, which is what happens on any other disk, or if no thread can be
//! started. No thread outlives the call, so the rest of the engine stays single-threaded.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread::{self, Builder};

use lockstep_wal::Disk;

/// The reads that are in flight together. A network volume needs several to reach its rate.
const READERS: usize = 4;
/// The results that each reader may have waiting.
const RESULTS_AHEAD: usize = 2;

/// Runs two functions that use different files.
pub(crate) fn join<A: Send, B>(
    disk: &impl Disk,
    mut first: impl FnMut() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    if !disk.allows_threads() {
        return (first(), second());
    }
    let (first_result, second_result) = thread::scope(|scope| {
        let spawned = Builder::new().spawn_scoped(scope, &mut first);
        let second_result = second();
        let first_result = spawned.map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        (first_result, second_result)
    });
    match first_result {
        Ok(first_result) => (first_result, second_result),
        // The thread did not start.
        Err(_) => (first(), second_result),
    }
}

/// Calls `work` for each item, in any order and on up to this many threads, of which the caller's is one.
pub(crate) fn for_each<T: Sync>(threads: usize, items: &[T], work: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    let run = || {
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            work(item);
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // If a thread does not start, the others take its items.
            let _ = Builder::new().spawn_scoped(scope, run);
        }
        run();
    });
}

/// Passes the result of `read` for each item to `consume`, in order and up to the first error.
pub(crate) fn read_ahead<T: Sync, R: Send, E>(
    disk: &impl Disk,
    items: &[T],
    read: impl Fn(&T) -> R + Sync,
    mut consume: impl FnMut(R) -> Result<(), E>,
) -> Result<(), E> {
    if !disk.allows_threads() || items.len() <= READERS * READERS {
        return items.iter().map(read).try_for_each(consume);
    }
    thread::scope(|scope| {
        // The readers take the items in turn, so visiting their channels in turn yields the results in order.
        let channels: [_; READERS] = std::array::from_fn(|first| {
            let (sender, results) = sync_channel(RESULTS_AHEAD);
            let read = &read;
            let run = move || {
                for item in items[first..].iter().step_by(READERS) {
                    // The channel closes when `consume` has failed.
                    if sender.send(read(item)).is_err() {
                        return;
                    }
                }
            };
            // If the thread does not start, its channel is closed, and the loop below reads its items.
            let _ = Builder::new().spawn_scoped(scope, run);
            results
        });
        for (item, results) in items.iter().zip(channels.iter().cycle()) {
            let result = results.recv().unwrap_or_else(|_| read(item));
            consume(result)?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use lockstep_wal::FileDisk;

    use super::*;

    #[test]
    fn each_item_is_visited_once() {
        for threads in [1, 4] {
            let visits = Vec::from_iter((0..1000).map(|_| AtomicUsize::new(0)));
            for_each(threads, &visits, |visits| _ = visits.fetch_add(1, Ordering::Relaxed));
            assert!(visits.iter().all(|visits| visits.load(Ordering::Relaxed) == 1));
        }
    }

    #[test]
    fn results_arrive_in_order_and_an_error_stops_the_readers() {
        let folder = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(folder.path()).unwrap();
        for (count, failing) in [(0, 9), (3, 9), (1000, 1000), (1001, 2000), (1000, 50)] {
            let (items, reads, mut seen) = (Vec::from_iter(0..count), AtomicUsize::new(0), Vec::new());
            let read = |item: &usize| {
                reads.fetch_add(1, Ordering::Relaxed);
                *item
            };
            let result = read_ahead(&disk, &items, read, |item| (item != failing).then(|| seen.push(item)).ok_or(()));
            assert_eq!((result.is_ok(), &seen[..]), (failing >= count, &items[..count.min(failing)]));
            assert!(reads.into_inner() <= seen.len() + 1 + READERS * (RESULTS_AHEAD + 1));
        }
    }
}
