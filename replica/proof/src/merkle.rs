//! A Merkle tree with proofs for ranges of leaves. The replies to one frame are adjacent, so they share one proof.
//!
//! Each level pairs the nodes of the level below, and a last node without a partner moves up unchanged. That gives the
//! same shape as RFC 6962. Leaves and inner nodes have different prefixes, so one cannot pose as the other.
//!
//! In this tree of five leaves, the path for the leaves `b` and `c` is `a`, `d`, `e`:
//!
//! ```text
//! level 3   abcde
//! level 2   abcd          e
//! level 1   ab     cd     e
//! level 0   a  b   c  d   e
//! ```

use std::ops::Range;

use lockstep_types::Digest;

/// The first byte of a leaf's input.
pub(crate) const LEAF: u8 = 0;
const NODE: u8 = 1;

/// All levels of a tree, from the leaves to the root.
#[derive(Clone, Debug)]
pub(crate) struct Tree(Vec<Vec<Digest>>);

impl Tree {
    pub fn new(leaves: Vec<Digest>) -> Self {
        let mut levels = vec![leaves];
        while let Some(top) = levels.last()
            && top.len() > 1
        {
            levels.push(parents(top));
        }
        Tree(levels)
    }

    /// Returns the root, which is zero for a tree without leaves.
    pub fn root(&self) -> Digest {
        self.0.last().and_then(|level| level.first()).copied().unwrap_or(Digest::ZERO)
    }

    /// Returns the nodes that are needed to compute the root from a non-empty range of leaves.
    pub fn path(&self, mut range: Range<usize>) -> Vec<Digest> {
        let mut path = Vec::new();
        for level in &self.0 {
            let (left, right) = needs_neighbours(&range, level.len());
            if left {
                path.push(level[range.start - 1]);
            }
            if right {
                path.push(level[range.end]);
            }
            range = range.start / 2..range.end.div_ceil(2);
        }
        path
    }
}

/// Computes the root of a tree of `width` leaves from those at `start` and their path. Returns `None` if the leaves do
/// not fit or the path has the wrong length.
pub(crate) fn root_of(mut nodes: Vec<Digest>, mut start: usize, mut width: usize, path: &[Digest]) -> Option<Digest> {
    if nodes.is_empty() || start.checked_add(nodes.len())? > width {
        return None;
    }
    let mut path = path.iter().copied();
    while width > 1 {
        let (left, right) = needs_neighbours(&(start..start + nodes.len()), width);
        if left {
            nodes.insert(0, path.next()?);
        }
        if right {
            nodes.push(path.next()?);
        }
        nodes = parents(&nodes);
        start /= 2;
        width = width.div_ceil(2);
    }
    let is_path_too_long = path.next().is_some();
    if is_path_too_long { None } else { Some(nodes[0]) }
}

/// Returns whether the first and the last node of `range` have their partners outside of it.
fn needs_neighbours(range: &Range<usize>, width: usize) -> (bool, bool) {
    let starts_with_right_child = range.start % 2 == 1;
    let ends_with_left_child = range.end % 2 == 1;
    // The last node of a level may have no partner.
    (starts_with_right_child, ends_with_left_child && range.end < width)
}

fn parents(nodes: &[Digest]) -> Vec<Digest> {
    let parent = |pair: &[Digest]| match pair {
        [left, right] => Digest::of_parts(&[&[NODE], left.as_bytes(), right.as_bytes()]),
        _ => pair[0],
    };
    nodes.chunks(2).map(parent).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_proves_itself_and_nothing_else() {
        for width in 1..=13 {
            let leaves: Vec<Digest> = (0..width).map(|leaf| Digest::of(&[leaf as u8])).collect();
            let tree = Tree::new(leaves.clone());
            for (start, end) in (0..width).flat_map(|start| (start + 1..=width).map(move |end| (start, end))) {
                let (range, path) = (leaves[start..end].to_vec(), tree.path(start..end));
                for claimed in 0..=width {
                    let proves = root_of(range.clone(), claimed, width, &path) == Some(tree.root());
                    assert_eq!(proves, claimed == start, "{start}..{end} of {width}, claimed at {claimed}");
                }
                let padded = [&path[..], &[Digest::ZERO]].concat();
                assert_eq!(root_of(range, start, width, &padded), None);
            }
        }
    }
}
