//! The events that a watch wants.

use bytes::Bytes;

use crate::pb::watch_create_request::FilterType;
use crate::{KeyRange, pb};

/// The keys and the filters of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    pub(super) key: Bytes,
    pub(super) end: Bytes,
    prev_kv: bool,
    /// The revision of the last compaction before the watch began.
    pub(super) compacted: i64,
    puts: bool,
    deletes: bool,
}

impl Selector {
    /// Copies the selector of a request, so that a watch does not keep the request's buffer.
    pub fn new(request: &pb::WatchCreateRequest) -> Self {
        Selector {
            // etcd replaces an empty key with the smallest one.
            key: Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key }),
            end: Bytes::copy_from_slice(&request.range_end),
            prev_kv: request.prev_kv,
            compacted: 0,
            puts: !request.filters.contains(&FilterType::Noput.into()),
            deletes: !request.filters.contains(&FilterType::Nodelete.into()),
        }
    }

    /// Returns the keys.
    pub fn range(&self) -> KeyRange<'_> {
        KeyRange { key: &self.key, end: &self.end }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.range().contains(&self.key)
    }

    pub(super) fn wants(&self, key: &[u8], is_delete: bool) -> bool {
        let wants_kind = if is_delete { self.deletes } else { self.puts };
        wants_kind && self.range().contains(key)
    }

    /// Returns whether the events of a revision carry the previous value. As in etcd, those of a compaction's own
    /// revision do not. kube-apiserver takes that as the sign that its resource version is too old.
    pub(super) fn wants_previous(&self, revision: i64) -> bool {
        self.prev_kv && revision > self.compacted
    }

    /// Returns the bytes with which every key of the range starts.
    pub(super) fn prefix(&self) -> Bytes {
        match *self.end {
            [] => return self.key.clone(),
            [0] => return Bytes::new(),
            _ => {}
        }
        let common = self.key.iter().zip(&self.end).take_while(|(in_key, in_end)| in_key == in_end).count();
        match (&self.key[common..], &self.end[common..]) {
            // The end is excluded, so all keys from `ab` to `ac` also share the first byte that differs.
            ([first, ..], [last]) if first.checked_add(1) == Some(*last) => self.key.slice(..=common),
            _ => self.key.slice(..common),
        }
    }
}
