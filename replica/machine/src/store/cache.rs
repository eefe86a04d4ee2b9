//! A cache of verified blocks, which evicts in the order of arrival and gives a block that was used a second chance.
//!
//! What it holds depends only on the order of its calls, because the simulator must repeat every read of the disk.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use foldhash::fast::FixedState;

use super::volume::lock;

/// The memory that a block needs in addition to its contents.
const OVERHEAD: usize = 96;

/// The serial number of a file, an offset in it, and a size. A checkpoint can have other pages of the same chunk.
type Address = (u64, u32, u32);

#[derive(Default)]
pub(super) struct Cache {
    contents: Mutex<Contents>,
}

#[derive(Debug, Default)]
pub(super) struct Contents {
    /// Each block, and whether it was used since it entered the queue. A lookup of a key asks for a filter of each layer,
    /// so the hash must be fast. Clients do not choose addresses.
    blocks: HashMap<Address, (Arc<[u8]>, bool), FixedState>,
    queue: VecDeque<Address>,
    bytes: usize,
    bytes_max: usize,
}

impl Cache {
    /// Sets the size, which takes effect with the next block.
    pub fn resize(&self, bytes_max: usize) {
        lock(&self.contents).bytes_max = bytes_max;
    }

    /// Takes all blocks.
    pub fn take(&self) -> Contents {
        let mut contents = lock(&self.contents);
        let empty = Contents { bytes_max: contents.bytes_max, ..Contents::default() };
        std::mem::replace(&mut contents, empty)
    }

    pub fn has(&self, address: Address) -> bool {
        lock(&self.contents).blocks.contains_key(&address)
    }

    /// Returns a block. Other threads can use the cache while `load` runs.
    pub fn get_or_load(&self, address: Address, load: impl FnOnce() -> Arc<[u8]>) -> Arc<[u8]> {
        if let Some((block, is_used)) = lock(&self.contents).blocks.get_mut(&address) {
            *is_used = true;
            return Arc::clone(block);
        }
        let block = load();
        let Contents { blocks, queue, bytes, bytes_max } = &mut *lock(&self.contents);
        if blocks.insert(address, (Arc::clone(&block), false)).is_none() {
            queue.push_back(address);
            *bytes += OVERHEAD + block.len();
        }
        while *bytes > *bytes_max {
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
        let (cache, mut loaded) = (Cache::default(), Vec::new());
        cache.resize(3 * (OVERHEAD + 1));
        for offset in [0, 1, 2, 0, 3, 0, 4, 0, 5, 0, 1] {
            cache.get_or_load((7, offset, 1), || {
                loaded.push(offset);
                Arc::new([0])
            });
        }
        assert_eq!(loaded, [0, 1, 2, 3, 4, 5, 1]);
    }
}
