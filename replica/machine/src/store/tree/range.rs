//! Iteration over a range of keys.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::slice::Iter;

use arrayvec::ArrayVec;
use triomphe::Arc;

use super::DEPTH_MAX;
use super::node::Node;
use crate::store::Value;

/// The number of entries that an iterator loads into the CPU cache at a time.
const READ_AHEAD: usize = 16;

/// An iterator over the entries of a range, in key order.
#[derive(Default)]
pub(in crate::store) struct Range<'a> {
    /// The remaining children of each ancestor of the current leaf.
    ancestors: ArrayVec<Iter<'a, Arc<Node>>, DEPTH_MAX>,
    leaf: Iter<'a, Value>,
    /// The first entry after the range.
    end: Option<&'a Value>,
}

impl<'a> Range<'a> {
    pub(super) fn new(root: &'a Node, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Self {
        let beyond = match (start, end) {
            (_, Unbounded) => None,
            (Included(start), Included(end)) if start > end => return Range::default(),
            (Excluded(start), Included(end)) | (Included(start) | Excluded(start), Excluded(end)) if start >= end => {
                return Range::default();
            }
            (_, Included(end)) => Some(Excluded(end)),
            (_, Excluded(end)) => Some(Included(end)),
        };
        Range {
            end: beyond.and_then(|beyond| Range::starting_at(root, beyond).next()),
            ..Range::starting_at(root, start)
        }
    }

    fn starting_at(mut node: &'a Node, start: Bound<&[u8]>) -> Self {
        let mut ancestors = ArrayVec::new();
        while !node.is_leaf() {
            let index = if let Included(key) | Excluded(key) = start { node.child_index(key) } else { 0 };
            ancestors.push(node.children[index + 1..].iter());
            node = &node.children[index];
        }
        let index = match start {
            Unbounded => 0,
            Included(key) => node.search(key).unwrap_or_else(|index| index),
            Excluded(key) => node.search(key).map_or_else(|index| index, |index| index + 1),
        };
        Range { ancestors, leaf: node.entries[index..].iter(), end: None }
    }

    /// Moves to the next leaf and returns its first entry.
    fn next_leaf(&mut self) -> Option<&'a Value> {
        loop {
            match self.ancestors.last_mut()?.next() {
                None => _ = self.ancestors.pop(),
                Some(node) if node.is_leaf() => {
                    self.leaf = node.entries.iter();
                    return self.leaf.next();
                }
                Some(node) => self.ancestors.push(node.children.iter()),
            }
        }
    }
}

impl<'a> Iterator for Range<'a> {
    type Item = &'a Value;

    #[inline]
    fn next(&mut self) -> Option<&'a Value> {
        let (entry, is_new_leaf) = match self.leaf.next() {
            Some(entry) => (entry, false),
            None => (self.next_leaf()?, true),
        };
        if self.end.is_some_and(|end| std::ptr::eq(entry, end)) {
            *self = Range::default();
            return None;
        }
        let ahead = match self.leaf.len() % READ_AHEAD {
            0 => self.leaf.len().min(READ_AHEAD),
            rest if is_new_leaf => rest,
            _ => 0,
        };
        std::hint::black_box(self.leaf.as_slice()[..ahead].iter().fold(0, |sum, entry| sum ^ entry.touch()));
        Some(entry)
    }
}

/// An iterator over the entries below a key, from the highest.
pub(in crate::store) struct Below<'a> {
    /// The children of each ancestor that precede the current leaf.
    ancestors: ArrayVec<Iter<'a, Arc<Node>>, DEPTH_MAX>,
    leaf: Iter<'a, Value>,
}

impl<'a> Below<'a> {
    pub(super) fn new(mut node: &'a Node, end: Option<&[u8]>) -> Self {
        let mut ancestors = ArrayVec::new();
        while !node.is_leaf() {
            let index = end.map_or(node.children.len() - 1, |key| node.child_index(key));
            ancestors.push(node.children[..index].iter());
            node = &node.children[index];
        }
        let count = end.map_or(node.entries.len(), |key| node.search(key).unwrap_or_else(|index| index));
        Below { ancestors, leaf: node.entries[..count].iter() }
    }
}

impl<'a> Iterator for Below<'a> {
    type Item = &'a Value;

    fn next(&mut self) -> Option<&'a Value> {
        while self.leaf.as_slice().is_empty() {
            match self.ancestors.last_mut()?.next_back() {
                None => _ = self.ancestors.pop(),
                Some(node) if node.is_leaf() => self.leaf = node.entries.iter(),
                Some(node) => self.ancestors.push(node.children.iter()),
            }
        }
        self.leaf.next_back()
    }
}
