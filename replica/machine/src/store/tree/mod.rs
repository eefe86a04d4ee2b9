//! The ordered map behind the store: a copy-on-write B+ tree.
//!
//! In a large state, a lookup spends its time on cache misses and not on comparisons. The tree is built to avoid them:
//!
//! - A node keeps the *head* of each key, which is the four bytes after the prefix that all its keys share. A search
//!   compares heads, and reads a whole key only if its head is equal.
//! - A key and its value share one allocation, so the miss that confirms the key also loads the value.
//! - [`Tree::prefetch`] descends for many keys at once, so that their remaining misses overlap.
//!
//! Nodes are reference-counted. A clone of the tree takes constant time, and a write copies the nodes on its path that
//! a clone shares. The shape of the tree depends on the order of past writes, but no result does.
//!
//! The persistent maps on crates.io compare keys through pointers and do not expose their nodes for prefetching. Beside
//! one of them, the store would need a hash index and a second allocation for each key.

mod node;
mod range;
#[cfg(test)]
mod tests;

use std::fmt;
use std::hint::black_box;
use std::ops::Bound;
use std::sync::LazyLock;

use arrayvec::ArrayVec;
use triomphe::Arc;

use super::Value;
use node::{CAPACITY, Fences, MERGE_BELOW, Node, Split};
pub(super) use range::{Below, Range};

/// The number of keys to prefetch together. It is about the number of loads that a CPU can have in flight, and their
/// data fits in the L1 cache.
pub(super) const PREFETCH_BATCH: usize = 32;
/// The number of entries below which a tree is assumed to be in the cache.
const PREFETCH_FROM: usize = 2048;
/// The maximum number of levels. Every node below the root has at least eight entries, so no memory can hold more.
const DEPTH_MAX: usize = 16;

const _: () = assert!(CAPACITY <= u8::MAX as usize);

/// Entries in key order.
#[derive(Clone)]
pub(super) struct Tree {
    root: Arc<Node>,
    len: usize,
    /// The total size of the entries' records.
    record_bytes: u64,
}

/// The place of a key, which saves a write from searching again. It is valid until the tree changes.
pub(super) struct Place {
    /// The index of the child in each inner node, and then the index in the leaf.
    path: ArrayVec<u8, DEPTH_MAX>,
    is_occupied: bool,
}

impl Tree {
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the total size of the keys and values, plus `overhead` for each entry.
    #[inline]
    pub fn bytes(&self, overhead: u64) -> u64 {
        self.record_bytes - Value::RECORD_OVERHEAD * self.len as u64 + overhead * self.len as u64
    }

    /// Returns the place of a key, and its value if it has one.
    #[inline]
    pub fn find(&self, key: &[u8]) -> (Place, Option<&Value>) {
        let (mut node, mut path) = (&*self.root, ArrayVec::new());
        while !node.is_leaf() {
            let index = node.child_index(key);
            path.push(index as u8);
            node = &node.children[index];
        }
        let found = node.search(key);
        path.push(found.unwrap_or_else(|index| index) as u8);
        (Place { path, is_occupied: found.is_ok() }, found.ok().map(|index| &node.entries[index]))
    }

    /// Inserts an entry whose key is greater than all others.
    pub fn push(&mut self, entry: Value) {
        let edge = std::iter::successors(Some(&self.root), |node| node.children.last());
        let end = Place { path: edge.map(|node| node.entries.len() as u8).collect(), is_occupied: false };
        self.set(&end, entry);
    }

    /// Stores an entry at the place of its key, and returns the one that it replaces.
    #[inline]
    pub fn set(&mut self, place: &Place, entry: Value) -> Option<Value> {
        self.record_bytes += entry.record().len() as u64;
        if !place.is_occupied {
            self.insert(place, entry);
            return None;
        }
        let (index, inner) = place.path.split_last().expect("a path ends in a leaf");
        let leaf = inner.iter().fold(&mut self.root, |node, index| &mut Arc::make_mut(node).children[*index as usize]);
        let replaced = std::mem::replace(&mut Arc::make_mut(leaf).entries[*index as usize], entry);
        self.record_bytes -= replaced.record().len() as u64;
        Some(replaced)
    }

    /// Removes and returns the entry at a place, if there is one.
    pub fn remove(&mut self, place: &Place) -> Option<Value> {
        let removed = place.is_occupied.then(|| remove_below(&mut self.root, &place.path, Fences::default()))?;
        if let [only] = &*self.root.children {
            self.root = only.clone();
        }
        self.len -= 1;
        self.record_bytes -= removed.record().len() as u64;
        Some(removed)
    }

    /// Iterates over the entries from `start` to `end` in key order.
    pub fn range<'a>(&'a self, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Range<'a> {
        Range::new(&self.root, start, end)
    }

    /// Iterates over the entries below `end`, from the highest key.
    pub fn below<'a>(&'a self, end: Option<&[u8]>) -> Below<'a> {
        Below::new(&self.root, end)
    }

    /// Loads the nodes and the entries of up to [`PREFETCH_BATCH`] keys into the CPU cache. A lookup is a chain of
    /// dependent loads, so each stage is done for all keys before the next one starts.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        if self.len < PREFETCH_FROM {
            return;
        }
        let mut lookups: ArrayVec<_, PREFETCH_BATCH> = keys.take(PREFETCH_BATCH).map(|key| (key, &self.root)).collect();
        // All leaves have the same depth.
        while lookups.first().is_some_and(|(_, node)| !node.is_leaf()) {
            for (key, node) in &mut lookups {
                *node = &node.children[node.child_index(key)];
            }
            black_box(lookups.iter().fold(0, |sum, (_, node)| sum ^ Node::touch(node)));
        }
        let entries: ArrayVec<_, PREFETCH_BATCH> =
            lookups.iter().filter_map(|(key, leaf)| leaf.candidate(key)).collect();
        black_box(entries.iter().fold(0, |sum, entry| sum ^ entry.address()));
        black_box(entries.iter().fold(0, |sum, entry| sum ^ entry.touch_key()));
        black_box(entries.iter().fold(0, |sum, entry| sum ^ entry.touch()));
    }

    fn insert(&mut self, place: &Place, entry: Value) {
        self.len += 1;
        if let Some((separator, right)) = insert_below(&mut self.root, &place.path, entry, Fences::default()) {
            self.root = Arc::new(Node::new([separator], vec![self.root.clone(), right], Fences::default()));
        }
    }
}

impl Default for Tree {
    /// Does not allocate, because an empty store stands in for one that is lent out.
    fn default() -> Self {
        static EMPTY: LazyLock<Arc<Node>> = LazyLock::new(|| Arc::new(Node::new([], Vec::new(), Fences::default())));
        Tree { root: EMPTY.clone(), len: 0, record_bytes: 0 }
    }
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.range(Bound::Unbounded, Bound::Unbounded);
        f.debug_map().entries(entries.map(|entry| (entry.key().escape_ascii().to_string(), entry))).finish()
    }
}

fn insert_below(node: &mut Arc<Node>, path: &[u8], entry: Value, fences: Fences<'_>) -> Option<Split> {
    let (node, index) = (Arc::make_mut(node), usize::from(path[0]));
    if node.is_leaf() {
        return node.insert(index, entry, None, fences);
    }
    let inner = fences.around(&node.entries, index, index);
    let (separator, right) = insert_below(&mut node.children[index], &path[1..], entry, inner)?;
    node.insert(index, separator, Some(right), fences)
}

fn remove_below(node: &mut Arc<Node>, path: &[u8], fences: Fences<'_>) -> Value {
    let (node, index) = (Arc::make_mut(node), usize::from(path[0]));
    if node.is_leaf() {
        return node.remove(index);
    }
    let removed = remove_below(&mut node.children[index], &path[1..], fences.around(&node.entries, index, index));
    if node.children[index].entries.len() < MERGE_BELOW {
        node.rebalance(index, fences);
    }
    removed
}
