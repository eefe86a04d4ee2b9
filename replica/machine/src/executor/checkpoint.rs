//! A *checkpoint* describes a state that is wholly in its files, so that a restart need neither read them nor execute
//! the blocks since the last snapshot.
//!
//! It has the chunks of the head and of the sessions as in a snapshot, the layout of both stores, and the sums over the
//! system tables. Only the replica that wrote it reads it, and a snapshot and the log can replace it. A release
//! therefore ignores every format but its own and that of the previous release, which spares an upgrade that replay.

use std::sync::Arc;

use lockstep_types::codec::{Reader, Writer};

use super::Executor;
use crate::snapshot::{ChunkSizes, Restoring};
use crate::store::{FrozenStore, Layout, Store, Volume, try_reading};

/// Raise it with any change to this encoding, to that of a pack, or to the way in which a sum is counted.
const FORMAT: u16 = 3;

/// Keeps the files of a checkpoint in use.
#[derive(Debug)]
pub struct Checkpoint {
    _stores: [FrozenStore; 2],
    /// The [lineage](Executor::lineage) of its state.
    pub lineage: Option<u64>,
}

impl Checkpoint {
    /// Returns the files that a state reads now.
    pub fn of(state: &Executor) -> Self {
        Checkpoint { _stores: state.stores().map(Store::freeze), lineage: state.lineage() }
    }
}

impl Executor {
    /// Appends a checkpoint, or returns `None` if some of the state is only in memory.
    pub fn write_checkpoint(&self, sizes: ChunkSizes, out: &mut Writer) -> Option<()> {
        out.u16(FORMAT);
        for chunk in self.freeze().first_chunks(sizes) {
            out.bytes(&chunk);
        }
        // An empty chunk marks the end.
        out.bytes(&[]);
        for store in self.stores() {
            store.write_layout(out)?;
        }
        self.system.write_sums(out);
        Some(())
    }

    /// Opens a checkpoint whose checksum is right. Returns `None` if it has another format, or a file cannot be read.
    pub fn open_checkpoint(mut restoring: Restoring, mut reader: Reader, volume: &Arc<Volume>) -> Option<Self> {
        let layout = match reader.u16("checkpoint format").ok()? {
            1 => Layout::GapsInList,
            FORMAT => Layout::GapsInLayers,
            _ => return None,
        };
        loop {
            let chunk = reader.bytes("chunk").ok()?;
            if chunk.is_empty() {
                break;
            }
            restoring.chunk(chunk).ok()?;
        }
        // The outer error is a file that cannot be read, and the inner one is an invalid checkpoint.
        let finished = try_reading(|| restoring.finish_checkpoint(&mut reader, layout, volume));
        let Ok(Ok(executor)) = finished else { return None };
        reader.finish("checkpoint").ok()?;
        Some(executor)
    }
}
