//! A cache of verified blocks, which evicts in the order of arrival and gives a block that was used a second chance.
//!
//! What it holds depends only on the order of its calls, because the simulator must repeat every read of the disk.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use super::volume::lock;

/// The memory that a block needs in addition to its contents.
const OVERHEAD: usize = 96;

/// The serial number of a file, and an offset in it.
type Address = (u64, u32);

pub(super) struct Cache {
    bytes_max: usize,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    /// Each block, and whether it was used since it entered the queue.
    blocks: HashMap<Address, (Arc<[u8]>, bool)>,
    queue: VecDeque<Address>,
    bytes: usize,
}

impl Cache {
    pub fn new(bytes_max: usize) -> Self {
        Cache { bytes_max, contents: Mutex::default() }
    }

    /// Returns a block. Other threads can use the cache while `load` runs.
    pub fn get_or_load(&self, address: Address, load: impl FnOnce() -> Arc<[u8]>) -> Arc<[u8]> {
        if let Some((block, is_used)) = lock(&self.contents).blocks.get_mut(&address) {
            *is_used = true;
            return Arc::clone(block);
        }
        let block = load();
        let Contents { blocks, queue, bytes } = &mut *lock(&self.contents);
        if blocks.insert(address, (Arc::clone(&block), false)).is_none() {
            queue.push_back(address);
            *bytes += OVERHEAD + block.len();
        }
        while *bytes > self.bytes_max {
            let oldest = queue.pop_front().expect("only blocks have a size");
            let (block, is_used) = blocks.get_mut(&oldest).expect("the queue lists the blocks");
            if std::mem::take(is_used) {
                queue.push_back(oldest);
            } else {
                *bytes -= OVERHEAD + block.len();
                blocks.remove(&oldest);
            }
        }
        block
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_in_use_outlasts_those_that_were_read_once() {
        let (cache, mut loaded) = (Cache::new(3 * (OVERHEAD + 1)), Vec::new());
        for offset in [0, 1, 2, 0, 3, 0, 4, 0, 5, 0, 1] {
            cache.get_or_load((7, offset), || {
                loaded.push(offset);
                Arc::new([0])
            });
        }
        assert_eq!(loaded, [0, 1, 2, 3, 4, 5, 1]);
    }
}
