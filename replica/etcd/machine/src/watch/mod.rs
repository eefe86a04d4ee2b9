//! The logic of etcd's Watch service.
//!
//! A watch is a cursor into the history and has no queue. The [`Hub`] of a replica reads each new event once, in a
//! [`Page`], and keeps a window of recent pages. A watch is *current* until the hub sees an event in its range, so idle
//! watches need no work and no compaction passes them. A watch that is behind gets a [`Read`], which collects a
//! [`Batch`] from the window or, if the cursor is older than that, from the store.
//!
//! | Module | Contents |
//! |---|---|
//! | `selector` | The events that a watch wants |
//! | `page` | Recent events, with their shared encodings |
//! | `index` | The search for the watches of a key |
//! | `hub` | The streams, their cursors and their progress notifications |
//! | `read` | The events of one response |

mod hub;
mod index;
mod page;
mod read;
mod selector;

pub use hub::{Hub, Options, Step, StreamId};
pub use page::Page;
pub use read::{Batch, Read, ReadError};
pub use selector::Selector;

use crate::Head;

/// The watch id of a response that belongs to no single watch.
pub const NO_WATCH: i64 = -1;

/// Returns the lowest revision at which a new watch can start.
pub fn oldest_revision(head: &Head) -> i64 {
    // A revision that has lost its first events cannot be delivered.
    let first_intact = if head.retained.index > 0 { head.retained.revision + 1 } else { head.retained.revision };
    head.compacted.max(first_intact)
}
