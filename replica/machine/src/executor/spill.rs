//! Moves the state to the disk. No result depends on when that happens.
//!
//! A replica's engine does it step by step in the background. A tool has no clients that would wait, so it gives the
//! executor a [`Scratch`], and the executor does it before a block.

use std::sync::Arc;

use lockstep_types::CodeLimits;

use super::Executor;
use crate::store::{COMPACTION_LEVELS, Compacted, Compaction, FileId, Files, Replacement, Retired, Store};
use crate::store::{Volume, VolumeSizes};

/// The most memory for recent writes. More would hardly reduce the merges.
const RECENT_BYTES_MAX: u64 = 64 << 20;
/// The size from which a state restarts from a checkpoint. A smaller one loads its snapshot and replays its log within
/// about three seconds. A checkpoint would hardly be faster, and its runs cost a busy replica a part of its rate.
const MIRROR_BYTES: u64 = 512 << 20;

/// The memory of a state. It may differ between the replicas of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpillOptions {
    /// The memory up to which the whole state stays there.
    pub resident_bytes: u64,
    /// The memory from which such a state is written to the disk too.
    pub mirror_bytes: u64,
    /// The memory of the recent writes of a larger state. As much again may be on its way to the disk.
    pub recent_bytes: u64,
    /// The sizes of its files and of their cache.
    pub sizes: VolumeSizes,
    /// The memory limit from which these follow, if they do.
    pub memory_bytes: Option<u64>,
}

impl SpillOptions {
    /// Returns the options for a process with this memory limit, if it has one.
    pub fn within(memory_bytes: Option<u64>) -> Self {
        let sizes = VolumeSizes::default();
        let unlimited = SpillOptions {
            resident_bytes: u64::MAX,
            mirror_bytes: MIRROR_BYTES,
            recent_bytes: RECENT_BYTES_MAX,
            sizes,
            memory_bytes,
        };
        unlimited.with_room_for_instance(0)
    }

    /// Returns the options that leave room for code whose instances may have this much memory.
    ///
    /// The state gets a third of the rest. Writing or installing a snapshot can double it, and the clients get a third
    /// too. The largest call must also fit beside it, because all replicas would execute that again after a restart.
    #[must_use]
    pub fn with_room_for_instance(self, instance_bytes: u64) -> Self {
        let Some(memory) = self.memory_bytes else { return self };
        let call_bytes = if instance_bytes > 0 { CodeLimits::call_bytes(instance_bytes) } else { 0 };
        let rest = memory.saturating_sub(CodeLimits::PROCESS_BYTES);
        let third = rest.saturating_sub(instance_bytes) / 3;
        let left_by_largest_call = rest.saturating_sub(call_bytes);
        // The limits of the code may exceed the memory, and the state still needs some.
        let share = third.min(left_by_largest_call).max(memory / 16);
        let recent_bytes = (share / 5).min(RECENT_BYTES_MAX);
        // The eighth is for the idempotency keys, the events and the code.
        let available = share + memory / 8;
        // A mirrored state also has a journal, and another one on its way to the disk.
        let beside_journals = available.saturating_sub(2 * recent_bytes);
        SpillOptions {
            resident_bytes: beside_journals.max(available.min(self.mirror_bytes)),
            recent_bytes,
            sizes: VolumeSizes { cache: (share / 5 * 3) as usize, ..self.sizes },
            ..self
        }
    }

    /// Returns the size of the recent writes beyond which a state is sealed.
    pub fn seal_bytes(&self, state: &Executor) -> u64 {
        if state.has_spilled() { self.recent_bytes } else { self.resident_bytes }
    }
}

/// The temporary files of a tool. What they cannot take stays in memory.
#[derive(Clone, Debug)]
pub struct Scratch {
    pub(crate) volume: Arc<Volume>,
    pub(crate) options: SpillOptions,
}

impl Scratch {
    /// Returns a scratch space that writes only packs to `files`.
    pub fn new(files: Box<dyn Files>, options: SpillOptions) -> Self {
        Scratch { volume: Volume::new(files, options.sizes, 0), options }
    }
}

impl Executor {
    /// Lets the executor move its state to `scratch` when it outgrows the memory.
    #[must_use]
    pub fn with_scratch(self, scratch: &Scratch) -> Self {
        Executor { scratch: Some(Box::new(scratch.clone())), ..self }
    }

    /// Moves the recent writes to the scratch files if they have outgrown their memory, and runs all due compactions.
    #[cold]
    pub(super) fn spill_to_scratch(&mut self) {
        let Some(scratch) = self.scratch.clone() else { return };
        let options = scratch.options.with_room_for_instance(self.instance_memory_bytes());
        scratch.volume.resize_cache(options.sizes.cache);
        if self.recent_bytes() <= options.seal_bytes(self) {
            return;
        }

        self.seal(&scratch.volume);
        for level in 0..COMPACTION_LEVELS {
            let mut next = self.compaction(level);
            while let Some(compaction) = next {
                next = match compaction.step() {
                    Ok(Compacted::Partly(rest)) => Some(rest),
                    Ok(Compacted::Wholly(run)) => {
                        self.replace_layers(&run, &mut Retired::default());
                        self.compaction(level)
                    }
                    // What the files cannot take stays in memory.
                    Err(_) => return,
                };
            }
        }
    }

    /// Returns whether reading the state may wait for the disk. It must then happen within
    /// [`try_reading`](crate::try_reading).
    pub fn has_spilled(&self) -> bool {
        self.store.has_spilled()
    }

    /// Returns whether the state has spilled or is mirrored.
    #[inline]
    pub fn has_layers(&self) -> bool {
        self.has_spilled() || self.is_mirrored()
    }

    /// Returns the approximate memory of the writes since the last [seal](Self::seal), or of all entries before that.
    pub fn recent_bytes(&self) -> u64 {
        self.stores().iter().map(|store| store.recent_bytes()).sum()
    }

    /// Returns the memory that all entries would take.
    pub fn entry_bytes(&self) -> u64 {
        self.stores().iter().map(|store| store.bytes()).sum()
    }

    /// Returns the size of the runs, which the next snapshot makes unnecessary.
    pub fn run_bytes(&self) -> u64 {
        self.stores().iter().map(|store| store.run_bytes()).sum()
    }

    /// Returns a number that tells this state and its copies from others on its volume, once it has layers.
    pub fn lineage(&self) -> Option<u64> {
        self.store.lineage()
    }

    /// Sets the recent writes aside for a compaction of level 0. A state in memory spills. That takes constant time,
    /// except that a mirrored one sorts its journal.
    pub fn seal(&mut self, volume: &Arc<Volume>) {
        self.store.seal(volume);
        self.system.store.seal(volume);
    }

    /// Returns a compaction of this level, if one is due. The same one is due until its result has been applied.
    pub fn compaction(&self, level: usize) -> Option<Box<Compaction>> {
        self.stores().iter().find_map(|store| store.compaction(level))
    }

    /// Returns whether the result of a compaction would still be of use.
    pub fn awaits(&self, compaction: &Compaction) -> bool {
        self.stores().iter().any(|store| store.awaits(compaction))
    }

    /// Takes the result of a compaction or of a snapshot, unless it is outdated or belongs to another state.
    pub fn replace_layers(&mut self, replacement: &Replacement, retired: &mut Retired) {
        self.store.replace_layers(replacement, retired);
        self.system.store.replace_layers(replacement, retired);
    }

    /// Returns whether the state needs a file.
    pub fn reads_from(&self, file: FileId) -> bool {
        self.stores().iter().any(|store| store.reads_from(file))
    }

    /// Returns the machine's store and the system store.
    pub(super) fn stores(&self) -> [&Store; 2] {
        [&self.store, &self.system.store]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_leaves_room_for_the_largest_call() {
        let in_mib = |memory: u64, instance: u64| {
            let options = SpillOptions::within(Some(memory << 20)).with_room_for_instance(instance << 20);
            [options.resident_bytes, options.recent_bytes, options.sizes.cache as u64].map(|bytes| bytes >> 20)
        };
        assert_eq!(in_mib(512, 0), [224, 32, 96]);
        assert_eq!(in_mib(512, 64), [202, 27, 83]);
        assert_eq!(in_mib(256, 64), [64, 6, 19]);
        assert_eq!(in_mib(64, 1024), [12, 0, 2], "the limit of the code exceeds the memory");
        assert_eq!(in_mib(65_536, 64), [29_877, 64, 13_087]);
    }
}
