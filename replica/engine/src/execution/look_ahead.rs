//! Runs the [look-ahead](lockstep_machine::LookAhead) for a task of blocks, on several threads if it has many requests.
//!
//! A replica that keeps up has small tasks, and starts no thread. One that replays its log or is saturated has large
//! ones, and uses the cores that it has to spare.

use lockstep_machine::{Executor, Store, request_of, try_reading};
use lockstep_types::{Block, block};

use crate::parallel::for_each;

/// The requests from which a look-ahead takes no further block, and the most that it takes from any.
const REQUESTS_ENOUGH: usize = 1024;
const REQUESTS_MAX: usize = 2048;
/// The requests that are worth the start of a thread.
const REQUESTS_PER_THREAD: usize = 96;
const THREADS_MAX: usize = 4;

/// Looks up the keys of the first blocks, and returns the number of those blocks. That is at least one, if any.
pub(super) fn prepare(executor: &Executor, blocks: &[Block], has_threads: bool) -> usize {
    let Some(look_ahead) = executor.look_ahead() else { return blocks.len() };
    let mut requests = Vec::new();
    let mut prepared = 0;
    while prepared < blocks.len() && requests.len() < REQUESTS_ENOUGH {
        let commands = block::decode_body(&**blocks[prepared].body()).expect("the body was validated");
        requests.extend(commands.into_iter().filter_map(request_of));
        prepared += 1;
    }
    requests.truncate(REQUESTS_MAX);

    let threads = if has_threads { (requests.len() / REQUESTS_PER_THREAD).clamp(1, THREADS_MAX) } else { 1 };
    // The execution of a single block lets its reads overlap by itself.
    if prepared > 1 || threads > 1 {
        let batches = Vec::from_iter(requests.chunks(Store::PREFETCH_BATCH));
        // The volume reports a file that fails, and the block meets it again if it needs it.
        for_each(threads, &batches, |batch| drop(try_reading(|| look_ahead.run(batch))));
    }
    prepared
}
