//! Changes between the three forms of a store.
//!
//! ```text
//!               start_mirror                   seal
//!   resident  --------------->   mirrored   --------->   spilled
//!             <---------------              <---------
//!               stop_journal                  warm-up
//! ```
//!
//! A *mirrored* store has all entries in its tree, and reads nothing else. It also keeps the layers of a store that has
//! spilled, so that it can have a checkpoint: a [`Journal`] collects its writes, and each seal makes that a layer. Its
//! base is the snapshot from which the store was loaded. A mirror that starts later is complete with the next snapshot.
//!
//! A store that comes from a checkpoint has spilled. If it fits in memory, a *warm-up* reads it into a tree while it
//! serves, and its layers then become the mirror.

use std::sync::Arc;

use lockstep_types::planted;

use super::{Entries, Spilled};
use crate::store::journal::{Journal, Write};
use crate::store::layers::{LayerContent, Layers};
use crate::store::sorted::Span;
use crate::store::table::Table;
use crate::store::tree::Tree;
use crate::store::value::Value;
use crate::store::volume::Volume;

/// The tree that a warm-up is building. It has the entries below some key, as of the last update that it has applied.
#[derive(Debug)]
pub(crate) struct Warming {
    tree: Tree,
    /// That key, or `None` once the tree has all entries.
    next_key: Option<Vec<u8>>,
    /// The writes since then, and the store after them. Each step gets a new copy, so that no journal grows for long,
    /// and no copy keeps old layers on the disk.
    update: Option<(Journal, Entries)>,
}

impl Default for Warming {
    fn default() -> Self {
        Warming { tree: Tree::default(), next_key: Some(Vec::new()), update: None }
    }
}

impl Warming {
    pub fn has_all_entries(&self) -> bool {
        self.next_key.is_none()
    }

    /// Applies the update, and reads about this many further bytes. Call it within [`try_reading`](crate::try_reading).
    pub fn step(&mut self, bytes: usize) {
        let Some((journal, entries)) = self.update.take() else { return };
        self.apply(&journal);

        let Some(start) = self.next_key.take() else { return };
        let mut bytes_read = 0;
        for entry in entries.scan(Span { start: &start, ..Span::ALL }).expect("the store has spilled") {
            if bytes_read >= bytes {
                self.next_key = Some(entry.key().to_vec());
                return;
            }
            bytes_read += entry.record().len();
            self.tree.push(entry);
        }
    }

    /// Applies the writes to the keys that the tree covers. Later steps read the others from a store that has them.
    fn apply(&mut self, journal: &Journal) {
        for Write { key, record } in journal.writes() {
            if self.next_key.as_deref().is_some_and(|next_key| key >= next_key) || planted!("warm-up-misses-write") {
                continue;
            }
            let (place, _) = self.tree.find(key);
            match record {
                Some(record) => self.tree.set(&place, Value::from_record(record)),
                None => self.tree.remove(&place),
            };
        }
    }
}

impl Entries {
    pub fn is_mirrored(&self) -> bool {
        self.mirror.is_some()
    }

    /// `base` must have the same entries as the store.
    pub fn start_mirror(&mut self, volume: &Arc<Volume>, base: Option<Table>) {
        assert!(self.layers().is_none(), "only a resident store starts a mirror");
        let layers = if base.is_some() { Layers::new(volume, base) } else { Layers::without_base(volume) };
        self.mirror = Some(Arc::new(layers));
        self.journal = Some(Arc::default());
    }

    /// Ends the mirror, or the warm-up of a store that has spilled.
    pub fn stop_journal(&mut self) {
        self.mirror = None;
        self.journal = None;
    }

    /// Takes the write set of a block that has ended.
    #[inline]
    pub fn on_block(&mut self, write_set: &[u8]) {
        self.written_bytes += write_set.len() as u64;
        if let Some(journal) = &mut self.journal
            && !write_set.is_empty()
        {
            Arc::make_mut(journal).push(write_set);
        }
    }

    pub fn journal_bytes(&self) -> u64 {
        self.journal.as_ref().map_or(0, |journal| journal.bytes())
    }

    /// Takes the journal, and starts the next one.
    fn take_journal(&mut self) -> Journal {
        self.journal.replace(Arc::default()).map(Arc::unwrap_or_clone).unwrap_or_default()
    }

    /// Turns the journal of a mirrored store into a layer, in constant time.
    pub fn seal_mirror(&mut self) {
        let journal = self.take_journal();
        if journal.is_empty() {
            return;
        }
        // While a copy of the tree exists, each write must copy the nodes that it changes.
        let entries = if journal.has_deletes() { self.recent.clone() } else { Tree::default() };
        let content = LayerContent::deferred(move || journal.to_layer(&entries));
        Arc::make_mut(self.mirror.as_mut().expect("the store is mirrored")).seal(content);
    }

    /// Returns the same entries in a store that has spilled, or `None` if the layers lack some of them.
    pub fn as_spilled(&self) -> Option<Entries> {
        if self.spilled.is_some() {
            return Some(Entries { journal: None, ..self.clone() });
        }
        let layers = self.mirror.as_deref().filter(|layers| layers.has_base() && self.journal_bytes() == 0)?;
        let spilled = Spilled::new(layers.clone(), self.len(), self.bytes(Value::RECORD_OVERHEAD));
        Some(Entries { spilled: Some(spilled), ..Entries::default() })
    }

    /// Makes a mirrored store read from its layers. Without a base, it becomes a resident one instead.
    pub(super) fn spill_to_mirror(&mut self) {
        self.seal_mirror();
        match self.as_spilled() {
            Some(spilled) => {
                // The first reader would otherwise sort the journal, and then have to free the whole tree.
                spilled.layers().into_iter().flat_map(Layers::contents).for_each(drop);
                *self = spilled;
            }
            None => self.stop_journal(),
        }
    }

    /// Gives a warm-up what its next step needs. The first call starts the journal.
    pub fn update_warming(&mut self, warming: &mut Warming) {
        assert!(warming.update.is_none(), "a step lies between two updates");
        let journal = self.take_journal();
        warming.update = Some((journal, self.clone()));
    }

    /// Makes a store that has spilled read from the tree of its warm-up. This seals it.
    pub fn finish_warming(&mut self, mut warming: Warming) {
        assert!(warming.has_all_entries() && warming.update.is_none(), "the warm-up has ended");
        warming.apply(&self.take_journal());
        let volume = Arc::clone(&self.spilled_mut().layers.volume);
        self.seal(&volume);

        let spilled = self.spilled.take().expect("the store has spilled");
        let sizes = (warming.tree.len(), warming.tree.bytes(Value::RECORD_OVERHEAD));
        assert_eq!(sizes, (spilled.len, spilled.record_bytes), "the tree has the entries of the layers");
        self.recent = warming.tree;
        self.mirror = Some(spilled.layers);
    }
}
