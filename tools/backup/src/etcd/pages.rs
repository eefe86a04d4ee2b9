//! Reads all keys of one revision. etcd limits a page only by its number of keys, so that number follows their size.

use bytes::Bytes;
use lockstep_etcd::{Error, pb};
use tonic::{Code, Status};

use super::connection::Connection;

/// The size that a page should have.
const PAGE_BYTES: usize = 4 << 20;
/// The number of keys in the first page, and in the largest.
const FIRST_PAGE_KEYS: usize = 16;
const PAGE_KEYS_MAX: usize = 4096;

/// A position in the keys of a revision.
pub(super) struct Pages<'a> {
    connection: &'a Connection,
    revision: i64,
    /// The start of the next page, or `None` after the last one.
    start: Option<Bytes>,
    limit: usize,
    total: Option<u64>,
}

impl<'a> Pages<'a> {
    pub fn new(connection: &'a Connection, revision: i64) -> Self {
        Pages { connection, revision, start: Some(Bytes::from_static(&[0])), limit: FIRST_PAGE_KEYS, total: None }
    }

    /// Returns the number of keys that the first page has announced.
    pub fn total(&self) -> u64 {
        self.total.unwrap_or(0)
    }

    /// Returns the next keys in key order.
    pub async fn next(&mut self) -> Result<Option<Vec<pb::KeyValue>>, Status> {
        let Some(start) = self.start.take() else { return Ok(None) };
        let pb::RangeResponse { kvs, more, count, .. } = self.read(start).await?;
        self.total.get_or_insert(count.max(0).cast_unsigned());
        if more && let Some(last) = kvs.last() {
            // The next possible key is the last one with a zero byte appended.
            self.start = Some([&*last.key, &[0]].concat().into());
        }
        let page_bytes = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        self.limit = next_limit(self.limit, page_bytes);
        Ok(Some(kvs))
    }

    /// Reads a page, and asks for fewer keys if it is too large or too slow.
    async fn read(&mut self, key: Bytes) -> Result<pb::RangeResponse, Status> {
        let revision = self.revision;
        let range_end = Bytes::from_static(&[0]);
        let request = pb::RangeRequest { key, range_end, revision, ..Default::default() };
        loop {
            match self.connection.range(pb::RangeRequest { limit: self.limit as i64, ..request.clone() }).await {
                Err(status) if status.message() == Error::Compacted.to_string() => {
                    return Err(Status::out_of_range(format!(
                        "revision {revision} was compacted while it was being read; stop the clients that write or \
                         compact"
                    )));
                }
                Err(status) if self.limit > 1 && may_be_too_large(&status) => self.limit = self.limit.div_ceil(8),
                result => return result,
            }
        }
    }
}

fn may_be_too_large(status: &Status) -> bool {
    matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted | Code::DeadlineExceeded)
}

/// Returns the number of keys to ask for after a page of this size. It grows slowly, because sizes vary by prefix.
fn next_limit(limit: usize, bytes: usize) -> usize {
    let fitting = limit * PAGE_BYTES / bytes.max(1);
    let limit_max = (2 * limit).min(PAGE_KEYS_MAX);
    fitting.clamp(1, limit_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_size_follows_the_size_of_the_values() {
        assert_eq!(next_limit(16, 0), 32);
        assert_eq!(next_limit(PAGE_KEYS_MAX, 1000), PAGE_KEYS_MAX);
        assert_eq!(next_limit(16, 16 << 20), 4);
        assert_eq!(next_limit(1, 10 << 20), 1);
    }
}
