//! The contents of a simulated file, stored in copy-on-write pages. Trailing zeros take no memory.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

/// The page size in bytes.
const PAGE: usize = 4096;

static ZEROS: [u8; PAGE] = [0; PAGE];

/// The bytes of one write, shared by the journal, the cache and the device. Trailing zero padding is not stored,
/// because it makes up most of what the log writes.
#[derive(Clone, Debug)]
pub(super) struct Data {
    /// The leading bytes. The rest are zeros.
    head: Bytes,
    len: usize,
}

impl Data {
    /// Concatenates `slices`.
    pub fn of(slices: &[&[u8]]) -> Self {
        let padding = slices.iter().rev().take_while(|slice| ZEROS.starts_with(slice)).count();
        let head = slices[..slices.len() - padding].concat().into();
        Data { head, len: slices.iter().map(|slice| slice.len()).sum() }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns a subrange.
    pub fn slice(&self, bytes: Range<usize>) -> Data {
        let kept = self.head.len();
        Data { head: self.head.slice(bytes.start.min(kept)..bytes.end.min(kept)), len: bytes.len() }
    }
}

/// The contents of a file.
#[derive(Clone, Debug)]
pub(super) struct File {
    len: usize,
    /// The leading bytes of each page. The rest are zeros.
    pages: Arc<[Option<Bytes>]>,
    /// The pages that cannot be read until they are rewritten.
    unreadable: BTreeSet<usize>,
}

impl File {
    /// Creates a file of `len` zeros.
    pub fn zeros(len: usize) -> Self {
        File { len, pages: std::iter::repeat_n(None, len.div_ceil(PAGE)).collect(), unreadable: BTreeSet::new() }
    }

    /// Creates a file with the given contents.
    pub fn of(bytes: &[u8]) -> Self {
        let mut file = File::zeros(bytes.len());
        file.write(0, bytes);
        file
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Fills `buf` from `offset`. Panics if the range extends past the end of the file.
    pub fn read(&self, offset: usize, buf: &mut [u8]) {
        assert!(offset + buf.len() <= self.len, "a read beyond the end of a file");
        for (page, start, bytes) in pieces::<PAGE>(offset, buf.len()) {
            fill(&mut buf[bytes], self.pages[page].as_ref().and_then(|page| page.get(start..)).unwrap_or_default());
        }
    }

    /// Makes the page that contains `offset` unreadable.
    pub fn make_unreadable(&mut self, offset: usize) {
        self.unreadable.insert(offset / PAGE);
    }

    /// Returns whether all pages in the range are readable.
    pub fn is_readable(&self, offset: usize, len: usize) -> bool {
        self.unreadable.is_empty() || pieces::<PAGE>(offset, len).all(|(page, _, _)| !self.unreadable.contains(&page))
    }

    /// Writes `bytes` at `offset`. Panics if the range extends past the end of the file.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.put(offset, &Data::of(&[bytes]));
    }

    /// Like [`Self::write`], but shares the data of completely overwritten pages without copying it.
    pub fn put(&mut self, offset: usize, data: &Data) {
        assert!(offset + data.len <= self.len, "a write beyond the end of a file");
        let pages = Arc::make_mut(&mut self.pages);
        for (page, start, bytes) in pieces::<PAGE>(offset, data.len) {
            self.unreadable.remove(&page);
            let old = pages[page].take().unwrap_or_default();
            let new = data.slice(bytes);
            pages[page] = Some(if start == 0 && new.len >= old.len() {
                new.head
            } else {
                let mut both = old.to_vec();
                both.resize(old.len().max(start + new.len), 0);
                fill(&mut both[start..start + new.len], &new.head);
                both.into()
            });
        }
    }
}

/// Copies `head` into `buf` and fills the rest with zeros.
fn fill(buf: &mut [u8], head: &[u8]) {
    let (kept, zeros) = buf.split_at_mut(head.len().min(buf.len()));
    kept.copy_from_slice(&head[..kept.len()]);
    zeros.fill(0);
}

/// Splits a byte range at multiples of `SIZE`. For each piece, yields the page number, the offset in that page, and the
/// piece's range relative to `offset`.
pub(super) fn pieces<const SIZE: usize>(
    offset: usize,
    len: usize,
) -> impl Iterator<Item = (usize, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let page = (offset + done) / SIZE;
        let start = (offset + done) % SIZE;
        let bytes = done..len.min(done + SIZE - start);
        done = bytes.end;
        (!bytes.is_empty()).then_some((page, start, bytes))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(file: &File, offset: usize, len: usize) -> Vec<u8> {
        let mut bytes = vec![9; len];
        file.read(offset, &mut bytes);
        bytes
    }

    #[test]
    fn write_across_pages_reads_back() {
        let data: Vec<u8> = (0..2 * PAGE).map(|at| at as u8 | 1).collect();
        let mut file = File::zeros(4 * PAGE + 100);
        file.write(PAGE - 7, &data);
        assert_eq!(read(&file, PAGE - 7, data.len()), data);
        let all = read(&file, 0, file.len());
        assert_eq!(all.iter().filter(|byte| **byte == 0).count(), file.len() - data.len());
        assert_eq!(read(&File::of(&all), 0, all.len()), all);
    }

    #[test]
    fn zero_padding_overwrites_old_data() {
        for offset in [0, 7] {
            let mut file = File::of(&[1; 3 * PAGE]);
            file.put(offset, &Data::of(&[&[0; 2], &[2; 3], &ZEROS, &[0; 100]]));
            let mut expected = [1; 3 * PAGE];
            expected[offset..offset + PAGE + 105].fill(0);
            expected[offset + 2..offset + 5].fill(2);
            assert_eq!(read(&file, 0, 3 * PAGE), expected);
        }
    }

    #[test]
    fn copy_is_unaffected_by_later_writes() {
        let mut file = File::of(&[1; 2 * PAGE]);
        let copy = file.clone();
        file.write(10, &[2; 10]);
        assert_eq!(read(&copy, 0, 2 * PAGE), [1; 2 * PAGE]);
        assert_eq!(read(&file, 9, 3), [1, 2, 2]);
    }
}
