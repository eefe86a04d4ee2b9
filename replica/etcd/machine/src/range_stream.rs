//! Answers a range request in chunks, all at one revision. Only the position is kept between two chunks, so a
//! compaction can overtake a slow reader.

use bytes::Bytes;
use tonic::Status;

use crate::layout::Position;
use crate::limits::KEY_BYTES_MAX;
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::range::{check_revision, has_filters, header, load};
use crate::view::{Budget, KeyRange, View};
use crate::{Error, pb};

/// A chunk ends with the key with which its memory reaches this size.
const CHUNK_BYTES: usize = 1 << 20;

/// The part of a range that has not been read yet.
#[derive(Clone, Debug)]
pub struct RangeStream {
    /// The request, with the first key of the next chunk.
    request: pb::RangeRequest,
    /// The newest revision at the time of the first chunk.
    newest: Option<i64>,
    /// The number of keys in the earlier chunks.
    count: i64,
    chunk_bytes: usize,
}

impl RangeStream {
    /// Starts the answer to a valid request.
    ///
    /// # Errors
    /// The request has a revision filter, or an order other than that of the keys.
    pub fn new(request: pb::RangeRequest) -> Result<Self, Status> {
        // A slice would keep the whole message alive. No stored key compares differently with a bound that is cut here.
        let copy = |bound: &[u8]| Bytes::copy_from_slice(&bound[..bound.len().min(KEY_BYTES_MAX + 1)]);
        let request = pb::RangeRequest { key: copy(&request.key), range_end: copy(&request.range_end), ..request };
        match unsupported(&request) {
            Some(feature) => Err(Status::unimplemented(format!("RangeStream does not support {feature}"))),
            None => Ok(RangeStream { request, newest: None, count: 0, chunk_bytes: CHUNK_BYTES }),
        }
    }

    /// Returns whether a request can be answered in chunks.
    pub fn supports(request: &pb::RangeRequest) -> bool {
        unsupported(request).is_none()
    }

    /// Changes the size of the chunks.
    #[must_use]
    pub fn with_chunks_of(self, chunk_bytes: usize) -> Self {
        RangeStream { chunk_bytes, ..self }
    }

    /// Fixes the newest revision before the first chunk is read.
    #[must_use]
    pub fn started_at(self, newest: i64) -> Self {
        RangeStream { newest: Some(newest), ..self }
    }

    /// Returns the next chunk and the rest of the range. Only the last chunk has a header, `count` and `more`.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or the budget is too small.
    pub fn next_chunk(&self, view: View<'_>, budget: &mut Budget) -> Result<(pb::RangeResponse, Option<Self>), Error> {
        let request = &self.request;
        let head = view.head();
        let newest = self.newest.unwrap_or(head.revision);
        let revision = if request.revision > 0 { request.revision } else { newest };
        check_revision(&head, revision)?;

        let limit = if request.limit > 0 { request.limit } else { i64::MAX };
        let range = KeyRange { key: &request.key, end: &request.range_end };
        let mut kvs = Vec::new();
        let mut count = self.count;
        let mut rest = None;
        // The iterator borrows the budget, so the loop charges memory to a copy.
        let mut memory = *budget;
        let free_at_start = budget.bytes;
        for found in view.keys(range, Position::after(revision), budget) {
            let (key, meta) = found?;
            // Keys beyond the limit are only counted.
            if count < limit && !request.count_only {
                let is_chunk_full = free_at_start - memory.bytes >= self.chunk_bytes;
                if is_chunk_full {
                    let request = pb::RangeRequest { key: Bytes::copy_from_slice(&key), ..request.clone() };
                    rest = Some(RangeStream { request, newest: Some(newest), count, ..*self });
                    break;
                }
                kvs.push(load(view, request, &key, &meta, &mut memory)?);
            }
            count += 1;
        }
        budget.bytes = memory.bytes;

        if rest.is_some() {
            return Ok((pb::RangeResponse { kvs, ..Default::default() }, rest));
        }
        let more = count > limit && !request.count_only;
        Ok((pb::RangeResponse { header: header(newest), kvs, more, count }, None))
    }
}

/// Names the feature of a request that cannot be answered in chunks, if it has one.
fn unsupported(request: &pb::RangeRequest) -> Option<&'static str> {
    if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
        return Some("custom sort orders");
    }
    has_filters(request).then_some("revision filters")
}
