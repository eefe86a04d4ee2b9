//! The watches of one replica, and the window of recent events.
//!
//! For example, the window holds revisions 10 to 14, and one stream has three watches:
//!
//! ```text
//! watch   cursor   is_current   what Hub::step does for it
//! 0       8        true         nothing: no event since revision 8 was in its range
//! 1       12       false        a Read of revisions 12 to 14 from the window
//! 2       5        false        a Read from revision 5 on, from the store
//! ```
//!
//! If the next page has an event for watch 0 at revision 16, its cursor jumps to 16 and it joins the watches that are
//! behind.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use lockstep_types::planted;

use super::index::Index;
use super::page::last_begun;
use super::read::BATCH_BYTES;
use super::{Batch, NO_WATCH, Page, Read, Selector};
use crate::{Position, pb};

/// A read gets this many pages, or as many as its first revision needs.
const READ_PAGES: usize = 128;

/// Identifies a stream within its hub.
pub type StreamId = u64;

/// The parameters of a new watch.
#[derive(Clone, Debug)]
pub struct Options {
    /// The keys and the filters.
    pub selector: Arc<Selector>,
    /// The first revision, or 0 to start after the newest one.
    pub start: i64,
    id: i64,
    fragment: bool,
    progress_notify: bool,
}

impl Options {
    /// Notes the revision of the last compaction before the watch begins.
    #[must_use]
    pub fn after_compaction(mut self, revision: i64) -> Self {
        Arc::make_mut(&mut self.selector).compacted = revision;
        self
    }
}

impl From<&pb::WatchCreateRequest> for Options {
    fn from(request: &pb::WatchCreateRequest) -> Self {
        let pb::WatchCreateRequest { start_revision: start, watch_id: id, fragment, progress_notify, .. } = *request;
        Options { selector: Arc::new(Selector::new(request)), start, id, fragment, progress_notify }
    }
}

/// The next task of a stream.
#[derive(Debug)]
pub enum Step {
    /// Collect a batch. Then call [`Hub::complete`] or [`Hub::cancel`] before anything else for this stream.
    Read(Read),
    /// Send a response without events.
    Progress {
        /// The watch, or [`NO_WATCH`] for all watches of the stream.
        id: i64,
        /// The revision of the header.
        revision: i64,
    },
}

#[derive(Debug)]
struct Watch {
    options: Options,
    /// The watch needs no event before this revision.
    cursor: i64,
    /// Whether it needs none of the events that the hub has read. The cursor of such a watch is not updated.
    is_current: bool,
    /// The lowest revision that a progress notification may have. A lower one would move the client back.
    progress_min: i64,
    /// Whether it has had no events since the last tick.
    is_quiet: bool,
}

/// The state of a progress request.
#[derive(Clone, Copy, Debug)]
enum Progress {
    /// The hub has yet to read this revision.
    Requested(i64),
    /// The answer has this revision. Later events wait, so that a busy stream gets an answer too.
    Fixed(i64),
}

#[derive(Debug)]
struct Stream<W> {
    waker: W,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    /// The watches that are not current, in the order in which they are served.
    behind: VecDeque<i64>,
    /// The watches whose periodic progress notification is due.
    due: Vec<i64>,
    progress: Option<Progress>,
    /// The revision of the newest request behind `progress`. If it replaced that one, frequent requests on a busy hub
    /// would never be answered.
    next_progress: Option<i64>,
}

impl<W> Stream<W> {
    /// Notes that a watch may have events in some revisions. Returns whether the stream must be woken.
    fn mark(&mut self, id: i64, first: i64, last: i64) -> bool {
        let Some(watch) = self.watches.get_mut(&id) else { return false };
        if !watch.is_current || watch.cursor > last {
            return false;
        }
        watch.cursor = watch.cursor.max(first);
        watch.is_current = false;
        self.behind.push_back(id);
        // A stream that already had a watch behind is at work, or waits for the next page.
        self.behind.len() == 1
    }

    /// Takes the first watch that needs a revision up to `limit`.
    fn take_behind(&mut self, limit: i64) -> Option<(i64, &Watch)> {
        let needs_revision = |id: &i64| self.watches.get(id).is_some_and(|watch| watch.cursor <= limit);
        let place = self.behind.iter().position(needs_revision)?;
        let id = self.behind.remove(place)?;
        Some((id, self.watches.get(&id)?))
    }

    /// Takes the next progress notification: the answer to a request if one is fixed, or else a periodic one at the
    /// hub's `revision`. The caller must have served all events up to a fixed answer.
    fn take_progress(&mut self, revision: i64) -> Option<Step> {
        if let Some(Progress::Fixed(fixed)) = self.progress {
            self.progress = None;
            let suits_all_watches = self.watches.values().all(|watch| watch.progress_min <= fixed);
            if !self.watches.is_empty() && suits_all_watches {
                return Some(Step::Progress { id: NO_WATCH, revision: fixed });
            }
        }

        let is_idle = |watch: &Watch| watch.is_current && watch.is_quiet && watch.progress_min <= revision;
        while let Some(id) = self.due.pop() {
            if self.watches.get(&id).is_some_and(is_idle) {
                return Some(Step::Progress { id, revision });
            }
        }
        None
    }
}

/// The latest pages.
#[derive(Debug)]
struct Window {
    pages: VecDeque<Arc<Page>>,
    bytes: usize,
    bytes_max: usize,
    /// The pages hold every event from this revision up to `next`.
    first: i64,
    next: Position,
}

impl Window {
    fn restart(&mut self, next: Position) {
        self.pages.clear();
        self.bytes = 0;
        self.first = next.revision;
        self.next = next;
    }

    fn push(&mut self, page: Page) {
        self.bytes += page.bytes;
        self.next = page.next;
        self.pages.push_back(Arc::new(page));
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.pages.pop_front()
        {
            self.bytes -= oldest.bytes;
            // A revision that begins in the dropped page is incomplete, even if it continues in the next one.
            self.first = last_begun(oldest.next) + 1;
        }
    }

    /// Returns the first pages from a revision on. They hold at least that whole revision, or there are none.
    fn pages_from(&self, revision: i64) -> Vec<Arc<Page>> {
        if revision < self.first {
            return Vec::new();
        }
        // The revision begins in the page `start`, and ends in the page `completing`.
        let start = self.pages.partition_point(|page| last_begun(page.next) < revision);
        let completing = self.pages.partition_point(|page| page.next.revision <= revision);
        let end = (start + READ_PAGES).max(completing + 1).min(self.pages.len());
        self.pages.range(start..end).cloned().collect()
    }
}

/// The watches of one replica. `W` is the means to wake a stream, which should then call [`Hub::step`] until that
/// returns `None`.
#[derive(Debug)]
pub struct Hub<W> {
    streams: BTreeMap<StreamId, Stream<W>>,
    next_stream: StreamId,
    index: Index,
    window: Window,
    /// The streams that wait for the next page, whatever its keys.
    waiting: BTreeSet<StreamId>,
}

impl<W: Clone> Hub<W> {
    /// Creates a hub whose window occupies at most `window_bytes`.
    pub fn new(window_bytes: usize) -> Self {
        let next = Position::first(1);
        let window = Window { pages: VecDeque::new(), bytes: 0, bytes_max: window_bytes, first: 1, next };
        Hub { streams: BTreeMap::new(), next_stream: 0, index: Index::default(), window, waiting: BTreeSet::new() }
    }

    /// Returns the newest revision that the hub has read completely.
    pub fn revision(&self) -> i64 {
        self.window.next.revision - 1
    }

    /// Returns the number of watches.
    pub fn watches(&self) -> usize {
        self.streams.values().map(|stream| stream.watches.len()).sum()
    }

    /// Returns the number of revisions by which the slowest watch is behind a store that is at `revision`.
    pub fn lag(&self, revision: i64) -> i64 {
        let served_through = |watch: &Watch| {
            // The cursor of a current watch is not updated, but the watch has all that the hub has read.
            let read_by_hub = if watch.is_current { self.revision() } else { 0 };
            (watch.cursor - 1).max(read_by_hub)
        };
        let watches = self.streams.values().flat_map(|stream| stream.watches.values());
        let Some(slowest) = watches.map(served_through).min() else { return 0 };
        (revision - slowest).max(0)
    }

    /// Returns the position of the next page, or `None` if there are no watches.
    pub fn wanted(&self) -> Option<Position> {
        if self.index.is_empty() { None } else { Some(self.window.next) }
    }

    /// Adds the page that [`Hub::wanted`] has asked for. Returns the streams to wake.
    pub fn append(&mut self, page: Page) -> Vec<W> {
        let continues_window = page.from == self.window.next;
        let is_empty = page.next == page.from;
        if !continues_window || is_empty {
            return Vec::new();
        }

        let mut woken = std::mem::take(&mut self.waiting);
        if page.is_gap && !planted!("etcd-gap-ignored") {
            // Any watch may have missed events. Its read of the store finds out whether they still exist.
            for (stream_id, stream) in &mut self.streams {
                for id in Vec::from_iter(stream.watches.keys().copied()) {
                    stream.mark(id, page.from.revision, last_begun(page.next));
                }
                woken.insert(*stream_id);
            }
            self.window.restart(page.next);
        } else {
            for (group, revisions) in self.index.matches(&page.records) {
                for (stream_id, id) in group {
                    let Some(stream) = self.streams.get_mut(stream_id) else { continue };
                    let must_wake = stream.mark(*id, *revisions.start(), *revisions.end());
                    if must_wake {
                        woken.insert(*stream_id);
                    }
                }
            }
            self.window.push(page);
        }
        woken.iter().filter_map(|stream| Some(self.streams.get(stream)?.waker.clone())).collect()
    }

    /// Ends an interval of `progress_notify`. Returns the streams to wake.
    pub fn tick(&mut self) -> Vec<W> {
        for stream in self.streams.values_mut() {
            stream.due.clear();
            // `due` is taken from its end, so the lowest id goes in last.
            for (id, watch) in stream.watches.iter_mut().rev() {
                if !watch.options.progress_notify {
                    continue;
                }
                if watch.is_quiet {
                    stream.due.push(*id);
                }
                watch.is_quiet = true;
            }
        }
        self.streams.values().filter(|stream| !stream.due.is_empty()).map(|stream| stream.waker.clone()).collect()
    }

    /// Adds a stream.
    pub fn open(&mut self, waker: W) -> StreamId {
        self.next_stream += 1;
        let stream = Stream {
            waker,
            watches: BTreeMap::new(),
            next_id: 0,
            behind: VecDeque::new(),
            due: Vec::new(),
            progress: None,
            next_progress: None,
        };
        self.streams.insert(self.next_stream, stream);
        self.next_stream
    }

    /// Removes a stream and its watches.
    pub fn close(&mut self, stream: StreamId) {
        self.waiting.remove(&stream);
        let Some(closed) = self.streams.remove(&stream) else { return };
        for (id, watch) in closed.watches {
            self.index.remove(&watch.options.selector, (stream, id));
        }
    }

    /// Adds a watch when the store is at `revision`, and returns its id.
    ///
    /// # Errors
    /// The range is empty or the id is in use. The error is etcd's `cancel_reason`.
    pub fn create(&mut self, stream_id: StreamId, options: Options, revision: i64) -> Result<i64, &'static str> {
        let stream = self.streams.get_mut(&stream_id).ok_or("lockstep: the stream is closed")?;
        if options.selector.is_empty() {
            return Err("mvcc: watcher range is empty");
        }

        let mut id = options.id;
        if id == 0 {
            while stream.watches.contains_key(&stream.next_id) {
                stream.next_id += 1;
            }
            id = stream.next_id;
            stream.next_id += 1;
        } else if stream.watches.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }

        // The hub does not follow the store while there are no watches.
        if self.index.is_empty() && self.window.next < Position::after(revision) {
            self.window.restart(Position::after(revision));
        }
        self.index.insert(&options.selector, (stream_id, id));

        let (cursor, progress_min) = match options.start {
            0 => (revision + 1, revision),
            start => (start, start),
        };
        stream.watches.insert(id, Watch { options, cursor, is_current: true, progress_min, is_quiet: true });
        // A watch that starts within what the hub has already read is behind at once.
        stream.mark(id, cursor, last_begun(self.window.next));
        Ok(id)
    }

    /// Removes a watch. Returns whether it existed.
    pub fn cancel(&mut self, stream_id: StreamId, id: i64) -> bool {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return false };
        let Some(watch) = stream.watches.remove(&id) else { return false };
        if !watch.is_current {
            stream.behind.retain(|other| *other != id);
        }
        self.index.remove(&watch.options.selector, (stream_id, id));
        true
    }

    /// Asks for a progress notification of at least `revision`. As in etcd, the request is dropped if a watch of the
    /// stream is far behind or starts later.
    pub fn request_progress(&mut self, stream: StreamId, revision: i64) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        if stream.watches.is_empty() {
            return;
        }
        if stream.progress.is_some() {
            stream.next_progress = Some(revision);
        } else {
            stream.progress = Some(Progress::Requested(revision));
            stream.next_progress = None;
        }
    }

    /// Returns the next task of a stream, or `None` if the stream should wait until it is woken.
    pub fn step(&mut self, stream_id: StreamId) -> Option<Step> {
        let revision = self.revision();
        let stream = self.streams.get_mut(&stream_id)?;

        // Once the hub has read the revision of a progress request, the request gets its answer or is dropped.
        if stream.progress.is_none() {
            stream.progress = stream.next_progress.take().map(Progress::Requested);
        }
        if matches!(stream.progress, Some(Progress::Requested(requested)) if requested <= revision) {
            let is_in_window = |watch: &Watch| watch.is_current || watch.cursor >= self.window.first;
            let can_answer = stream.watches.values().all(is_in_window);
            stream.progress = if can_answer { Some(Progress::Fixed(revision)) } else { None };
        }

        // The loop repeats only if a fixed answer is dropped, which releases the events that have waited for it.
        loop {
            let fixed = if let Some(Progress::Fixed(fixed)) = stream.progress { Some(fixed) } else { None };
            // A busy watch must not delay the periodic notifications of the others.
            let is_due = fixed.is_none() || planted!("etcd-progress-first");
            if is_due && let Some(step) = stream.take_progress(revision) {
                return Some(step);
            }

            let limit = fixed.unwrap_or(revision);
            if let Some((id, Watch { options, cursor, .. })) = stream.take_behind(limit) {
                let pages = self.window.pages_from(*cursor);
                let to = pages.last().map_or(limit, |page| limit.min(page.next.revision - 1));
                let read = Read {
                    id,
                    batch_bytes: BATCH_BYTES,
                    selector: Arc::clone(&options.selector),
                    fragment: options.fragment,
                    from: *cursor,
                    to,
                    pages,
                };
                return Some(Step::Read(read));
            }

            if fixed.is_none() {
                break;
            }
            // All events up to the fixed answer have been served, so it can follow them.
            if let Some(step) = stream.take_progress(revision) {
                return Some(step);
            }
        }

        // What remains needs a revision that the hub has not read completely.
        let needs_next_page = stream.progress.is_some() || stream.next_progress.is_some() || !stream.behind.is_empty();
        if needs_next_page {
            self.waiting.insert(stream_id);
        }
        None
    }

    /// Moves a watch past a batch, which the stream must send before any later response.
    pub fn complete(&mut self, stream: StreamId, batch: &Batch) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        let Some(watch) = stream.watches.get_mut(&batch.id) else { return };
        watch.cursor = batch.through + 1;
        watch.is_current = true;
        if !batch.is_empty() {
            watch.is_quiet = false;
        }
        // The watch is behind again if the hub has read beyond the batch.
        stream.mark(batch.id, batch.through + 1, last_begun(self.window.next));
    }
}
