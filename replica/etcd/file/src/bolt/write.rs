//! Writes a database from sorted entries, front to back. Each node follows its children, so only the unfinished node
//! of each level is in memory.
//!
//! For example, a database with one bucket of two leaves has these pages. They are written from page 2 on.
//!
//! ```text
//! page 0, 1   meta     root at page 5
//! page 2      leaf     a b c d
//! page 3      leaf     e f
//! page 4      branch   a at page 2, e at page 3
//! page 5      leaf     the bucket's name, and its root at page 4
//! ```

use bytes::Bytes;

use super::{BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, META, META_PAGES, Meta};

const PAGE_BYTES: usize = 4096;
/// A node takes further pages until it has this many elements, which limits the space that is left empty.
const NODE_ELEMENTS_MIN: usize = 4;
/// The size at which a leaf may have fewer.
const LARGE_LEAF_BYTES: usize = 64 << 10;

#[derive(Clone, Debug)]
enum Target {
    Value(Bytes),
    Bucket { root: u64 },
    Child { page: u64 },
}

#[derive(Clone, Debug)]
struct Element {
    key: Bytes,
    target: Target,
}

impl Element {
    fn bytes(&self) -> usize {
        let value = match &self.target {
            Target::Value(value) => value.len(),
            Target::Bucket { .. } => BUCKET_BYTES,
            Target::Child { .. } => 0,
        };
        ELEMENT_BYTES + self.key.len() + value
    }
}

#[derive(Clone, Debug)]
struct Node {
    elements: Vec<Element>,
    bytes: usize,
}

impl Node {
    fn of(elements: Vec<Element>) -> Self {
        Node { bytes: HEADER_BYTES + elements.iter().map(Element::bytes).sum::<usize>(), elements }
    }
}

/// The pages of a database that follow its [first pages](Writer::first_pages).
#[derive(Clone, Debug)]
pub(crate) struct Writer {
    /// The unfinished nodes of the current tree, starting with the leaf.
    levels: Vec<Node>,
    buckets: Vec<Element>,
    root: u64,
    next_page: u64,
}

impl Default for Writer {
    fn default() -> Self {
        Writer { levels: Vec::new(), buckets: Vec::new(), root: 0, next_page: META_PAGES }
    }
}

impl Writer {
    /// Adds an entry to the current bucket. Keys must ascend.
    pub fn put(&mut self, key: Bytes, value: Bytes, out: &mut Vec<u8>) {
        self.add(0, Element { key, target: Target::Value(value) }, out);
    }

    /// Makes a bucket of the entries since the last call. Names must ascend.
    pub fn end_bucket(&mut self, name: &'static str, out: &mut Vec<u8>) {
        let root = self.end_tree(out);
        self.buckets.push(Element { key: name.into(), target: Target::Bucket { root } });
    }

    /// Writes the last pages.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        // The buckets are the entries of the top tree.
        for bucket in std::mem::take(&mut self.buckets) {
            self.add(0, bucket, out);
        }
        self.root = self.end_tree(out);
    }

    /// Returns the size of the finished database.
    pub fn bytes(&self) -> u64 {
        self.next_page * PAGE_BYTES as u64
    }

    /// Returns the start of the finished database.
    pub fn first_pages(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for page in 0..META_PAGES {
            let meta =
                Meta { page_bytes: PAGE_BYTES as u32, root: self.root, pages: self.next_page, transaction: page };
            write_header(page, META, 0, 1, &mut out);
            out.extend(meta.encode());
            out.resize(out.len().next_multiple_of(PAGE_BYTES), 0);
        }
        out
    }

    /// Adds an element to the unfinished node of a level. If that node is full, it is written first.
    fn add(&mut self, level: usize, element: Element, out: &mut Vec<u8>) {
        if level == self.levels.len() {
            self.levels.push(Node::of(Vec::new()));
        }
        let node = &mut self.levels[level];
        let is_leaf = level == 0;
        let may_end = node.elements.len() >= NODE_ELEMENTS_MIN || (is_leaf && node.bytes >= LARGE_LEAF_BYTES);
        let needs_another_page = node.bytes + element.bytes() > node.bytes.next_multiple_of(PAGE_BYTES);
        if may_end && needs_another_page {
            // bbolt panics on a branch with one child, so the next branch takes over one from this.
            let taken_over = if is_leaf { 0 } else { 1 };
            let kept = node.elements.split_off(node.elements.len() - taken_over);
            let full = std::mem::replace(node, Node::of(kept));
            self.end_node(level, full.elements, out);
        }
        self.levels[level].bytes += element.bytes();
        self.levels[level].elements.push(element);
    }

    /// Writes a node that is not a root, and adds it to its parent.
    fn end_node(&mut self, level: usize, elements: Vec<Element>, out: &mut Vec<u8>) {
        let key = elements[0].key.clone();
        let page = self.write_node(level, elements, out);
        self.add(level + 1, Element { key, target: Target::Child { page } }, out);
    }

    /// Writes the unfinished nodes, and returns the page of the root.
    fn end_tree(&mut self, out: &mut Vec<u8>) -> u64 {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            let elements = std::mem::take(&mut self.levels[level].elements);
            self.end_node(level, elements, out);
            level += 1;
        }
        let root = std::mem::take(&mut self.levels).pop().map(|root| root.elements);
        self.write_node(level, root.unwrap_or_default(), out)
    }

    /// Writes a node at the next free pages, and returns the first of them.
    fn write_node(&mut self, level: usize, elements: Vec<Element>, out: &mut Vec<u8>) -> u64 {
        let Node { elements, bytes } = Node::of(elements);
        let page = self.next_page;
        let pages = bytes.div_ceil(PAGE_BYTES);
        let start = out.len();
        let kind = if level == 0 { LEAF } else { BRANCH };
        write_header(page, kind, elements.len(), pages, out);

        // Write the table. Each element has the distance from its own start to its key.
        let mut distance = elements.len() * ELEMENT_BYTES;
        for element in &elements {
            let key_bytes = element.key.len();
            let value_bytes = element.bytes() - ELEMENT_BYTES - key_bytes;
            let fields = match element.target {
                Target::Value(_) => [0, distance as u32, key_bytes as u32, value_bytes as u32],
                Target::Bucket { .. } => [IS_BUCKET, distance as u32, key_bytes as u32, value_bytes as u32],
                Target::Child { page } => [distance as u32, key_bytes as u32, page as u32, (page >> 32) as u32],
            };
            out.extend_from_slice(fields.map(u32::to_le_bytes).as_flattened());
            // The next key follows this value, and the next element is one element closer.
            distance = distance + key_bytes + value_bytes - ELEMENT_BYTES;
        }

        // Write the keys and values.
        for Element { key, target } in &elements {
            out.extend_from_slice(key);
            match target {
                Target::Value(value) => out.extend_from_slice(value),
                Target::Bucket { root } => out.extend_from_slice([*root, 0].map(u64::to_le_bytes).as_flattened()),
                Target::Child { .. } => {}
            }
        }
        out.resize(start + pages * PAGE_BYTES, 0);
        self.next_page += pages as u64;
        page
    }
}

fn write_header(page: u64, kind: u16, elements: usize, pages: usize, out: &mut Vec<u8>) {
    out.extend(page.to_le_bytes());
    out.extend(kind.to_le_bytes());
    out.extend((elements as u16).to_le_bytes());
    out.extend((pages as u32 - 1).to_le_bytes());
}
