//! Moves the state to the disk. The engine decides when, because no result depends on it.

use std::sync::Arc;

use super::Executor;
use crate::store::{Compaction, FileId, Replacement, Retired, Store, Volume};

impl Executor {
    /// Returns whether reading the state may wait for the disk. It must then happen within
    /// [`try_reading`](crate::try_reading).
    pub fn has_spilled(&self) -> bool {
        self.stores().iter().any(|store| store.has_spilled())
    }

    /// Returns the approximate memory of the writes since the last [seal](Self::seal), or of all entries before that.
    pub fn recent_bytes(&self) -> u64 {
        self.stores().iter().map(|store| store.recent_bytes()).sum()
    }

    /// Sets those writes aside for a compaction of level 0, in constant time.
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

    fn stores(&self) -> [&Store; 2] {
        [&self.store, &self.system.store]
    }
}
