//! Answers a range request: it counts the keys, and then filters, sorts and limits them.

use bytes::Bytes;
use lockstep_machine::Key;

use crate::layout::{Head, Meta, Position};
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::view::{Budget, KeyRange, View, without_value};
use crate::{Error, pb};

/// The memory of one key in a response, apart from its content.
pub(crate) const KEY_OVERHEAD: usize = 128;

/// Answers a valid request from the newest state. The header has only the revision.
///
/// `count` is the number of keys in the range at the request's revision, if the caller knows it. A page then costs its
/// own size and not that of the remaining range.
///
/// # Errors
/// The revision is compacted or in the future, or the budget is too small.
pub fn range(
    view: View<'_>,
    request: &pb::RangeRequest,
    count: Option<i64>,
    budget: &mut Budget,
) -> Result<pb::RangeResponse, Error> {
    let head = view.head();
    let revision = if request.revision > 0 {
        check_revision(&head, request.revision)?;
        request.revision
    } else {
        head.revision
    };
    let response = range_before(view, request, Position::after(revision), count, budget)?;
    Ok(pb::RangeResponse { header: header(head.revision), ..response })
}

/// Checks that a new read may use a revision.
pub(crate) fn check_revision(head: &Head, revision: i64) -> Result<(), Error> {
    if revision > head.revision {
        return Err(Error::FutureRevision);
    }
    if revision < head.compacted {
        return Err(Error::Compacted);
    }
    Ok(())
}

pub(crate) fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() })
}

/// Answers a request from the state just before a position, without a header.
pub(crate) fn range_before(
    view: View<'_>,
    request: &pb::RangeRequest,
    before: Position,
    known_count: Option<i64>,
    budget: &mut Budget,
) -> Result<pb::RangeResponse, Error> {
    let Selection { keys, more, count } = select(view, request, before, known_count, budget)?;
    let kvs = keys.iter().map(|(key, meta)| load(view, request, key, meta, budget)).collect::<Result<_, _>>()?;
    Ok(pb::RangeResponse { header: None, kvs, more, count })
}

/// Like [`range_before`], but returns the positions of the keys' events in place of the keys.
pub(crate) fn locate_before(
    view: View<'_>,
    request: &pb::RangeRequest,
    before: Position,
    budget: &mut Budget,
) -> Result<(pb::RangeResponse, Vec<Position>), Error> {
    let needs_sort = request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend;
    if request.count_only || needs_sort {
        let Selection { keys, more, count } = select(view, request, before, None, budget)?;
        budget.charge_bytes(keys.len() * size_of::<Position>())?;
        let positions = keys.iter().map(|(_, meta)| meta.position).collect();
        return Ok((pb::RangeResponse { more, count, ..Default::default() }, positions));
    }

    // Without a sort, a key needs no more memory than its position.
    let mut response = pb::RangeResponse::default();
    let mut positions = Vec::new();
    // The iterator borrows the budget, so the loop charges memory to a copy.
    let mut memory = *budget;
    for found in view.keys(KeyRange { key: &request.key, end: &request.range_end }, before, budget) {
        let (_, meta) = found?;
        response.count += 1;
        if !passes_filters(request, &meta) {
            continue;
        }
        if positions.len() == limit_of(request) {
            response.more = true;
        } else {
            memory.charge_bytes(size_of::<Position>())?;
            positions.push(meta.position);
        }
    }
    budget.bytes = memory.bytes;
    positions.shrink_to_fit();
    Ok((response, positions))
}

/// The keys of a response in their order.
struct Selection<'a> {
    keys: Vec<(Key<'a>, Meta)>,
    more: bool,
    count: i64,
}

/// Finds the keys of a response. The count covers the whole range, whatever the filters and the limit.
fn select<'a>(
    view: View<'a>,
    request: &'a pb::RangeRequest,
    before: Position,
    known_count: Option<i64>,
    budget: &mut Budget,
) -> Result<Selection<'a>, Error> {
    let limit = limit_of(request);
    let wanted = wanted(request, limit);
    let mut selected = Vec::new();
    let mut count = 0;
    // This copy only bounds the selection. The caller charges the budget for the keys that it keeps.
    let mut memory = *budget;
    for found in view.keys(KeyRange { key: &request.key, end: &request.range_end }, before, budget) {
        let (key, meta) = found?;
        count += 1;
        if selected.len() < wanted && passes_filters(request, &meta) {
            memory.charge_bytes(KEY_OVERHEAD)?;
            selected.push((key, meta));
        } else if selected.len() == wanted && known_count.is_some() {
            // Only the count would need the rest of the range.
            break;
        }
    }

    // A sort by value holds all values at once.
    if request.sort_target() == SortTarget::Value {
        for (_, meta) in &selected {
            let value_bytes = view.load(meta).map_or(0, |kv| kv.value.len());
            budget.charge_bytes(value_bytes)?;
        }
    }
    sort(view, request, &mut selected);
    let more = selected.len() > limit;
    selected.truncate(limit);
    Ok(Selection { keys: selected, more, count: known_count.unwrap_or(count) })
}

/// Returns the maximum number of keys in the response. A limit that is not positive means that there is none.
fn limit_of(request: &pb::RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Returns the fields of a key that the request asks for, and charges their memory.
pub(crate) fn load(
    view: View<'_>,
    request: &pb::RangeRequest,
    key: &[u8],
    meta: &Meta,
    budget: &mut Budget,
) -> Result<pb::KeyValue, Error> {
    let kv = if !request.keys_only {
        view.load(meta).unwrap_or_default()
    } else if request.sort_target() == SortTarget::Value {
        without_value(Bytes::copy_from_slice(key), meta)
    } else {
        // etcd answers from its index, which has no leases, unless it needs the values for sorting.
        without_value(Bytes::copy_from_slice(key), &Meta { lease: 0, ..*meta })
    };
    budget.charge_bytes(KEY_OVERHEAD + kv.key.len() + kv.value.len())?;
    Ok(kv)
}

/// Returns the number of keys that take part in sorting. Like etcd, a request that names a sort target without an order
/// and without filters sorts only the first keys.
fn wanted(request: &pb::RangeRequest, limit: usize) -> usize {
    if request.count_only {
        return 0;
    }
    let is_key_order = matches!(
        (request.sort_target(), request.sort_order()),
        (_, SortOrder::None) | (SortTarget::Key, SortOrder::Ascend)
    );
    let first_keys_suffice = is_key_order && (!has_filters(request) || request.sort_target() == SortTarget::Key);
    // The key beyond the limit shows whether there are more.
    if first_keys_suffice { limit.saturating_add(1) } else { usize::MAX }
}

pub(crate) fn has_filters(request: &pb::RangeRequest) -> bool {
    [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision]
        != [0; 4]
}

fn passes_filters(request: &pb::RangeRequest, meta: &Meta) -> bool {
    let is_within = |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
    is_within(meta.position.revision, request.min_mod_revision, request.max_mod_revision)
        && is_within(meta.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Sorts keys that are in key order. Equal ones stay in key order.
fn sort(view: View<'_>, request: &pb::RangeRequest, keys: &mut [(Key<'_>, Meta)]) {
    // Reversing before and after an ascending sort gives a descending sort that is stable.
    let descends = request.sort_order() == SortOrder::Descend;
    if descends {
        keys.reverse();
    }
    match request.sort_target() {
        SortTarget::Key => return,
        SortTarget::Version => keys.sort_by_key(|(_, meta)| meta.version),
        SortTarget::Create => keys.sort_by_key(|(_, meta)| meta.create_revision),
        SortTarget::Mod => keys.sort_by_key(|(_, meta)| meta.position.revision),
        SortTarget::Value => keys.sort_by_cached_key(|(_, meta)| view.load(meta).map(|kv| kv.value)),
    }
    if descends {
        keys.reverse();
    }
}
