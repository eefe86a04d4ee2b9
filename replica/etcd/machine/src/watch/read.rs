//! Collects the events of one response.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::page::Record;
use super::{Page, Selector, oldest_revision};
use crate::limits::REQUEST_BYTES_MAX;
use crate::{Budget, Position, View, pb};

/// The default of [`Read::batch_bytes`].
pub(super) const BATCH_BYTES: usize = 64 << 10;
/// A read of the store ends with the revision in which it has examined this many events.
const BATCH_EXAMINED: usize = 1024;

/// The revisions that a watch needs next.
#[derive(Clone, Debug)]
pub struct Read {
    /// The id of the watch.
    pub id: i64,
    /// The batch ends with the revision in which it reaches this size.
    pub batch_bytes: usize,
    pub(super) selector: Arc<Selector>,
    pub(super) fragment: bool,
    pub(super) from: i64,
    pub(super) to: i64,
    /// The pages that hold these revisions, or none if the window has dropped the first one.
    pub(super) pages: Vec<Arc<Page>>,
}

/// The reason why the store cannot serve a [`Read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The events have been removed. A watch can start at this revision.
    Compacted(i64),
    /// One revision exceeds the budget.
    TooLarge,
}

impl Read {
    /// Collects a batch from the hub's window, if that has the events.
    pub fn in_window(&self) -> Option<Batch> {
        let (first, rest) = self.pages.split_first()?;
        let skipped = first.records.partition_point(|record| record.kv.mod_revision < self.from);
        let records = first.records[skipped..].iter().chain(rest.iter().flat_map(|page| &page.records));

        let mut batch = self.empty_batch();
        let mut current = self.from;
        for record in records {
            let revision = record.kv.mod_revision;
            // A batch holds whole revisions, so even a full one ends only where the next revision starts.
            let is_full = batch.events.len() >= self.batch_bytes;
            if revision > self.to || (revision > current && is_full) {
                batch.through = self.to.min(revision - 1);
                break;
            }
            current = revision;
            if revision >= self.from && self.selector.wants(&record.kv.key, record.is_delete()) {
                batch.push(record.encoded(self.selector.wants_previous(revision)));
            }
        }
        Some(batch)
    }

    /// Collects a batch from the store.
    ///
    /// # Errors
    /// The events have been removed, or a revision exceeds the budget.
    pub fn in_store(&self, view: View<'_>, budget: &mut Budget) -> Result<Batch, ReadError> {
        let head = view.head();
        let from = Position::first(self.from);
        if from < head.retained {
            return Err(ReadError::Compacted(oldest_revision(&head)));
        }

        let mut batch = self.empty_batch();
        let mut current = self.from;
        // A replica that has replaced its state can be behind the hub.
        batch.through = self.to.min(head.revision).max(self.from - 1);
        for (examined, event) in view.events(from).enumerate() {
            let revision = event.meta.position.revision;
            let is_full = batch.events.len() >= self.batch_bytes || examined >= BATCH_EXAMINED;
            if revision > self.to || (revision > current && is_full) {
                batch.through = self.to.min(revision - 1);
                break;
            }
            current = revision;
            budget.charge_entry().map_err(|_| ReadError::TooLarge)?;
            if self.selector.wants(event.key(), event.meta.is_delete()) {
                let prev_kv = self.selector.wants_previous(revision);
                let record = Record::load(view, &event, prev_kv);
                let encoded = record.encoded(prev_kv);
                budget.charge_bytes(encoded.len()).map_err(|_| ReadError::TooLarge)?;
                batch.push(encoded);
            }
        }
        Ok(batch)
    }

    fn empty_batch(&self) -> Batch {
        Batch { id: self.id, through: self.to, fragment: self.fragment, fragments: Vec::new(), events: Vec::new() }
    }
}

/// The events of whole revisions for one watch.
#[derive(Debug)]
pub struct Batch {
    pub(super) id: i64,
    /// The batch completes the watch's events up to this revision.
    pub through: i64,
    fragment: bool,
    /// The encoded events of all responses but the last.
    fragments: Vec<Vec<u8>>,
    /// The encoded events of the last response.
    events: Vec<u8>,
}

impl Batch {
    /// Returns whether the batch has no events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the size of the encoded events.
    pub fn bytes(&self) -> usize {
        self.fragments.iter().chain([&self.events]).map(Vec::len).sum()
    }

    /// Returns the encoded responses. No other response of the stream may come between them.
    pub fn into_responses(self, header: Option<pb::ResponseHeader>) -> impl Iterator<Item = Bytes> {
        // Each response is a pair of its events and its flag `fragment`, which says that another follows.
        let last = if self.is_empty() { None } else { Some((self.events, false)) };
        let responses = self.fragments.into_iter().map(|events| (events, true)).chain(last);
        responses.map(move |(events, fragment)| {
            // The events are encoded fields of the response, so they can be appended to its other fields.
            let rest = pb::WatchResponse { header, watch_id: self.id, fragment, ..Default::default() };
            [rest.encode_to_vec(), events].concat().into()
        })
    }

    fn push(&mut self, event: &[u8]) {
        let exceeds_response = !self.is_empty() && self.events.len() + event.len() > REQUEST_BYTES_MAX;
        if self.fragment && exceeds_response {
            self.fragments.push(std::mem::take(&mut self.events));
        }
        self.events.extend_from_slice(event);
    }
}
