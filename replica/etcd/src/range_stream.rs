//! Answers a range request in chunks, all at one revision. Only the position is kept between two chunks, so a
//! compaction can overtake a slow reader.

use bytes::Bytes;
use tonic::Status;

use crate::layout::Position;
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::range::{check_revision, header, load};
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
}

impl RangeStream {
    /// Starts the answer to a valid request.
    ///
    /// # Errors
    /// The request has a revision filter, or an order other than that of the keys.
    pub fn new(request: pb::RangeRequest) -> Result<Self, Status> {
        if request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
        let pb::RangeRequest { min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, .. } =
            request;
        if [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4] {
            return Err(Status::unimplemented("RangeStream does not support revision filters"));
        }
        Ok(RangeStream { request, newest: None, count: 0 })
    }

    /// Returns the next chunk and the rest of the range. Only the last chunk has a header, `count` and `more`.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or the budget is too small.
    pub fn next_chunk(&self, view: View<'_>, budget: &mut Budget) -> Result<(pb::RangeResponse, Option<Self>), Error> {
        let (request, head) = (&self.request, view.head());
        let newest = self.newest.unwrap_or(head.revision);
        let revision = if request.revision > 0 { request.revision } else { newest };
        check_revision(&head, revision)?;
        let limit = if request.limit > 0 { request.limit } else { i64::MAX };
        let (mut kvs, mut count, mut memory, free) = (Vec::new(), self.count, *budget, budget.bytes);
        let range = KeyRange { key: &request.key, end: &request.range_end };
        for found in view.keys(range, Position::after(revision), budget) {
            let (key, meta) = found?;
            if count < limit && !request.count_only {
                if free - memory.bytes >= CHUNK_BYTES {
                    let request = pb::RangeRequest { key: Bytes::copy_from_slice(key), ..request.clone() };
                    let rest = RangeStream { request, newest: Some(newest), count };
                    return Ok((pb::RangeResponse { kvs, ..Default::default() }, Some(rest)));
                }
                kvs.push(load(view, request, key, &meta, &mut memory)?);
            }
            count += 1;
        }
        let more = count > limit && !request.count_only;
        Ok((pb::RangeResponse { header: header(newest), kvs, more, count }, None))
    }
}
