//! The results of recent compilations.

use std::time::{Duration, Instant};

use lockstep_types::CodeId;

/// The number of results that are kept. A service stores at most three versions of its code.
const CAPACITY: usize = 4;
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(600);

pub(crate) enum Entry<T> {
    Ready(T),
    Failed { error: String, retry_at: Instant, delay: Duration },
}

pub(crate) struct Cache<T> {
    /// The entries, from the least recently requested.
    entries: Vec<(CodeId, Entry<T>)>,
    /// The last two codes that the executor asked for. One of them is active, however long the service has been idle.
    in_use: [Option<CodeId>; 2],
}

impl<T> Cache<T> {
    pub fn new() -> Self {
        Cache { entries: Vec::new(), in_use: [None; 2] }
    }

    /// Returns the code's entry, which becomes the most recently requested one.
    pub fn get(&mut self, id: CodeId) -> Option<&Entry<T>> {
        let position = self.position(id)?;
        self.entries[position..].rotate_left(1);
        self.entries.last().map(|(_, entry)| entry)
    }

    /// Protects the code from eviction.
    pub fn mark_in_use(&mut self, id: CodeId) {
        if self.in_use[0] != Some(id) {
            self.in_use = [Some(id), self.in_use[0]];
        }
    }

    /// Returns the compiled code, and whether it is the one that the executor asked for last.
    pub fn ready(&self) -> impl Iterator<Item = (&T, bool)> {
        self.entries.iter().filter_map(|(id, entry)| match entry {
            Entry::Ready(program) => Some((program, self.in_use[0] == Some(*id))),
            Entry::Failed { .. } => None,
        })
    }

    pub fn in_use(&self) -> [Option<CodeId>; 2] {
        self.in_use
    }

    /// Records a result, and returns the entry that had to make room.
    pub fn insert(&mut self, id: CodeId, result: Result<T, String>, now: Instant) -> Option<Entry<T>> {
        let previous = self.position(id).map(|position| self.entries.remove(position).1);
        let delay = match previous {
            Some(Entry::Failed { delay, .. }) => (delay * 2).min(RETRY_MAX),
            _ => RETRY_MIN,
        };
        let entry = match result {
            Ok(program) => Entry::Ready(program),
            Err(error) => Entry::Failed { error, retry_at: now + delay, delay },
        };
        self.entries.push((id, entry));

        if self.entries.len() <= CAPACITY {
            return None;
        }
        let oldest_unused = self.entries.iter().position(|(id, _)| !self.in_use.contains(&Some(*id)))?;
        let (_, evicted) = self.entries.remove(oldest_unused);
        Some(evicted)
    }

    fn position(&self, id: CodeId) -> Option<usize> {
        self.entries.iter().position(|(known, _)| *known == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_do_not_evict_the_code_in_use() {
        let mut cache = Cache::new();
        cache.mark_in_use(CodeId([0; 32]));
        for index in 0..10 {
            cache.insert(CodeId([index; 32]), Ok(()), Instant::now());
        }
        assert_eq!((0..10).filter(|index| cache.get(CodeId([*index; 32])).is_some()).collect::<Vec<_>>(), [0, 7, 8, 9]);
    }

    #[test]
    fn retries_back_off_to_a_limit() {
        let (mut cache, id, now) = (Cache::<()>::new(), CodeId([0; 32]), Instant::now());
        let delays = [(); 9].map(|()| {
            cache.insert(id, Err("no memory".into()), now);
            let Some(Entry::Failed { retry_at, .. }) = cache.get(id) else { panic!("the failure was forgotten") };
            retry_at.duration_since(now).as_secs()
        });
        assert_eq!(delays, [5, 10, 20, 40, 80, 160, 320, 600, 600]);
    }
}
