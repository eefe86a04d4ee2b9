//! Keeps a state both in memory and on the disk, and brings one that has spilled back into memory. No result depends on
//! either. The store's module `mirror` describes the forms.

use std::sync::Arc;

use super::Executor;
use crate::store::{Store, Volume, Warming};

/// The packs whose size one step of a warm-up reads. The limit bounds the delay for other disk work.
const PACKS_PER_STEP: usize = 4;

/// A warm-up in progress. Its steps can run on any thread while the state changes.
#[derive(Debug)]
pub struct WarmUp {
    lineage: Option<u64>,
    step_bytes: usize,
    stores: [Warming; 2],
}

impl WarmUp {
    /// Reads the next entries. Call it within [`try_reading`](crate::try_reading).
    pub fn step(&mut self) {
        self.stores.iter_mut().for_each(|store| store.step(self.step_bytes));
    }

    /// Returns whether only the latest writes are missing.
    pub fn has_all_entries(&self) -> bool {
        self.stores.iter().all(Warming::has_all_entries)
    }
}

impl Executor {
    /// Returns whether the state is wholly in memory, and has layers too.
    #[inline]
    pub fn is_mirrored(&self) -> bool {
        self.store.is_mirrored()
    }

    /// Starts to write a state in memory to the disk too. Its layers are complete with its next snapshot.
    pub fn start_mirror(&mut self, volume: &Arc<Volume>) {
        self.stores_mut().into_iter().for_each(|store| store.start_mirror(volume, None));
    }

    /// Ends the mirror, or the warm-up of a state that has spilled.
    pub fn stop_journal(&mut self) {
        self.stores_mut().into_iter().for_each(Store::stop_journal);
    }

    /// Returns the approximate memory of the writes that the mirror or the warm-up lacks.
    pub fn journal_bytes(&self) -> u64 {
        self.stores().iter().map(|store| store.journal_bytes()).sum()
    }

    /// Returns a counter of the bytes that blocks have written. It may start again when the state changes its form.
    pub fn written_bytes(&self) -> u64 {
        self.stores().iter().map(|store| store.written_bytes()).sum()
    }

    /// Sets the writes of a mirrored state aside for a compaction of level 0, in constant time.
    pub fn seal_mirror(&mut self) {
        self.stores_mut().into_iter().for_each(Store::seal_mirror);
    }

    /// Returns whether the layers would have the whole state after a seal.
    pub fn has_complete_layers(&self) -> bool {
        self.stores().iter().all(|store| store.has_complete_layers())
    }

    /// Returns a copy of a sealed state that reads only from its layers, if those are complete. It keeps no tree of a
    /// mirrored state in memory.
    pub fn share_layers(&self) -> Option<Self> {
        let mut copy = self.share();
        for store in copy.stores_mut() {
            *store = store.as_spilled()?;
        }
        Some(copy)
    }

    /// Starts to read a state that has spilled into memory.
    pub fn start_warm_up(&mut self, volume: &Volume) -> Box<WarmUp> {
        let step_bytes = PACKS_PER_STEP * volume.sizes().pack;
        let mut warm_up = Box::new(WarmUp { lineage: self.lineage(), step_bytes, stores: Default::default() });
        self.update_warm_up(&mut warm_up);
        warm_up
    }

    /// Returns whether a warm-up belongs to this state, and not to one that it has replaced.
    pub fn awaits_warm_up(&self, warm_up: &WarmUp) -> bool {
        self.has_spilled() && self.lineage() == warm_up.lineage
    }

    /// Prepares the next step of a warm-up.
    pub fn update_warm_up(&mut self, warm_up: &mut WarmUp) {
        for (store, warming) in self.stores_mut().into_iter().zip(&mut warm_up.stores) {
            store.update_warming(warming);
        }
    }

    /// Makes the state a mirrored one, after the step with which a warm-up has all entries. This applies the
    /// [journal](Self::journal_bytes), and seals the state.
    pub fn finish_warm_up(&mut self, warm_up: WarmUp) {
        for (store, warming) in self.stores_mut().into_iter().zip(warm_up.stores) {
            store.finish_warming(warming);
        }
    }

    fn stores_mut(&mut self) -> [&mut Store; 2] {
        [&mut self.store, &mut self.system.store]
    }
}
