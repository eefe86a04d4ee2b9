//! Reads a database that may be corrupt. One node is in memory at a time, and the work for a tree is bounded by the
//! size of the file.

use std::io::{Read, Seek, SeekFrom};

use super::{BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, META_PAGES, Meta, SIGNATURE, number};
use crate::Error;

/// The size limit of a node. bbolt splits those with more than four entries.
const NODE_BYTES_MAX: u64 = 64 << 20;
/// The limit on the levels of a tree.
const DEPTH_MAX: usize = 32;

/// The place of a tree.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Bucket {
    /// The page of its root.
    Paged(u64),
    /// The part of the file with its only leaf.
    Inline { offset: u64, bytes: usize },
}

/// An entry of a leaf.
pub(crate) struct Entry<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The place of the value in the file.
    pub offset: u64,
    is_bucket: bool,
}

type Visit<'a> = dyn FnMut(Entry<'_>) -> Result<(), Error> + 'a;

/// The progress through a tree.
struct Walk<'a> {
    visit: &'a mut Visit<'a>,
    /// A tree that has more pages than its file reaches some of them twice.
    pages_left: u64,
    last_key: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Database<F> {
    file: F,
    meta: Meta,
}

impl<F: Read + Seek> Database<F> {
    /// Reads the first pages of a file with this size.
    pub fn open(mut file: F, bytes: u64) -> Result<Self, Error> {
        let meta = newest_meta(&mut file, bytes)?;
        let database = Database { file, meta };
        if bytes < database.bytes() {
            return Err(Error::Truncated { bytes, expected: database.bytes() });
        }
        Ok(database)
    }

    /// Returns the size of the pages that are in use. The file may be longer.
    pub fn bytes(&self) -> u64 {
        self.meta.pages.saturating_mul(self.meta.page_bytes.into())
    }

    /// Fails if a transaction has been committed since the file was opened.
    pub fn check_unchanged(&mut self) -> Result<(), Error> {
        if newest_meta(&mut self.file, u64::MAX)? == self.meta { Ok(()) } else { Err(Error::Changed) }
    }

    pub fn read(&mut self, offset: u64, bytes: usize) -> Result<Vec<u8>, Error> {
        let mut buffer = vec![0; bytes];
        read_at(&mut self.file, offset, &mut buffer)?;
        Ok(buffer)
    }

    /// Finds a bucket that must exist.
    pub fn bucket(&mut self, name: &str) -> Result<Bucket, Error> {
        let mut found = None;
        self.for_each(Bucket::Paged(self.meta.root), &mut |entry| {
            if entry.is_bucket
                && entry.key == name.as_bytes()
                && let Some((header, leaf)) = entry.value.split_at_checked(BUCKET_BYTES)
            {
                found = Some(match number(&header[..8]) {
                    0 => Bucket::Inline { offset: entry.offset + BUCKET_BYTES as u64, bytes: leaf.len() },
                    root => Bucket::Paged(root),
                });
            }
            Ok(())
        })?;
        found.ok_or_else(|| Error::Corrupt(format!("it lacks etcd's bucket {name:?}")))
    }

    /// Visits the entries of a bucket in key order.
    pub fn for_each<'a>(&mut self, bucket: Bucket, visit: &'a mut Visit<'a>) -> Result<(), Error> {
        let mut walk = Walk { visit, pages_left: self.meta.pages, last_key: Vec::new() };
        match bucket {
            Bucket::Paged(root) => self.descend(root, 1, &mut walk),
            Bucket::Inline { offset, bytes } => {
                let children = walk.node(&self.read(offset, bytes)?, offset)?;
                // An inline bucket must be a leaf.
                if children.is_empty() { Ok(()) } else { Err(malformed(offset)) }
            }
        }
    }

    /// Visits the entries below the node at a page.
    fn descend(&mut self, page: u64, depth: usize, walk: &mut Walk<'_>) -> Result<(), Error> {
        let page_bytes = u64::from(self.meta.page_bytes);
        if !(META_PAGES..self.meta.pages).contains(&page) {
            return Err(Error::Corrupt(format!("it refers to page {page}, but has {} pages", self.meta.pages)));
        }

        // The header in the first page gives the node's own page number and its size.
        let offset = page * page_bytes;
        let mut node = self.read(offset, page_bytes as usize)?;
        let pages = 1 + number(&node[12..HEADER_BYTES]);
        let own_page = number(&node[..8]);
        if own_page != page || pages > self.meta.pages - page {
            return Err(malformed(offset));
        }
        if depth > DEPTH_MAX || pages > walk.pages_left {
            return Err(Error::Corrupt(format!("the references to page {page} form a cycle")));
        }
        if pages * page_bytes > NODE_BYTES_MAX {
            return Err(Error::TooLarge(format!("the entries at page {page} have more than {NODE_BYTES_MAX} bytes")));
        }

        walk.pages_left -= pages;
        if pages > 1 {
            node = self.read(offset, (pages * page_bytes) as usize)?;
        }
        let children = walk.node(&node, offset)?;
        drop(node);
        for child in children {
            self.descend(child, depth + 1, walk)?;
        }
        Ok(())
    }
}

impl Walk<'_> {
    /// Visits the entries of a leaf, or returns the children of a branch. `offset` is the node's place in the file.
    fn node(&mut self, node: &[u8], offset: u64) -> Result<Vec<u64>, Error> {
        let part = |start: u64, bytes: u64| {
            let (Ok(start), Ok(end)) = (usize::try_from(start), usize::try_from(start + bytes)) else {
                return Err(malformed(offset));
            };
            node.get(start..end).ok_or_else(|| malformed(offset))
        };
        let kind = number(part(8, 2)?) as u16;
        let count = number(part(10, 2)?);
        let is_valid = kind == LEAF || (kind == BRANCH && count > 0);
        if !is_valid {
            return Err(malformed(offset));
        }

        let element_start = |index: u64| HEADER_BYTES as u64 + index * ELEMENT_BYTES as u64;
        let mut children = Vec::new();
        // The first key follows the table of elements.
        let mut key_start = element_start(count);
        for index in 0..count {
            let element = part(element_start(index), ELEMENT_BYTES as u64)?;
            let fields = [0, 4, 8, 12].map(|start| number(&element[start..][..4]));
            // The element of a branch has neither flags nor a value.
            let [flags, distance, key_bytes, value_bytes] =
                if kind == LEAF { fields } else { [0, fields[0], fields[1], 0] };
            // bbolt leaves no gaps, so this notices most damage to a count or a size.
            if element_start(index) + distance != key_start {
                return Err(malformed(offset));
            }
            let value_start = key_start + key_bytes;
            let key = part(key_start, key_bytes)?;
            let value = part(value_start, value_bytes)?;
            key_start = value_start + value_bytes;

            if kind == BRANCH {
                children.push(number(&element[8..]));
                continue;
            }
            if *key <= *self.last_key {
                return Err(Error::Corrupt(format!("the keys at byte {offset} are out of order")));
            }
            key.clone_into(&mut self.last_key);
            let is_bucket = flags == u64::from(IS_BUCKET);
            (self.visit)(Entry { key, value, offset: offset + value_start, is_bucket })?;
        }
        Ok(children)
    }
}

/// Returns the newer of the two states. bbolt would ignore a damaged one, and thus lose a transaction without notice.
fn newest_meta(file: &mut (impl Read + Seek), file_bytes: u64) -> Result<Meta, Error> {
    let mut read = |page_offset: u64| -> Result<Option<[u8; Meta::BYTES]>, Error> {
        let offset = page_offset + HEADER_BYTES as u64;
        if offset + Meta::BYTES as u64 > file_bytes {
            return Ok(None);
        }
        let mut bytes = [0; Meta::BYTES];
        read_at(file, offset, &mut bytes)?;
        Ok(Some(bytes))
    };
    let decode = |bytes| {
        let is_possible = |meta: &Meta| meta.page_bytes.is_power_of_two() && (512..=1 << 20).contains(&meta.page_bytes);
        Meta::decode(&bytes).filter(is_possible).ok_or_else(|| Error::Corrupt("its header is damaged".to_owned()))
    };

    let first = match read(0)? {
        Some(bytes) if bytes.starts_with(&SIGNATURE) => decode(bytes)?,
        _ => return Err(Error::Foreign),
    };
    // The caller reports a file that ends before the second page as truncated.
    let Some(bytes) = read(first.page_bytes.into())? else { return Ok(first) };
    let second = decode(bytes)?;
    Ok(if second.transaction > first.transaction { second } else { first })
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, buffer: &mut [u8]) -> Result<(), Error> {
    file.seek(SeekFrom::Start(offset))?;
    Ok(file.read_exact(buffer)?)
}

fn malformed(offset: u64) -> Error {
    Error::Corrupt(format!("the page at byte {offset} is malformed"))
}
