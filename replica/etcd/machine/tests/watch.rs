//! Drives the hub with random writes, compactions and slow readers, and compares each watch's events with a model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use lockstep_etcd::watch::{Hub, NO_WATCH, Options, Page, Read, ReadError, Step, StreamId, oldest_revision};
use lockstep_etcd::{Budget, Etcd, KeyRange, Operation, Request, View, pb};
use lockstep_machine::Sandbox;
use proptest::prelude::*;
use prost::Message;

const KEYS: [&str; 5] = ["a", "a/1", "a/2", "b", "c"];
const RANGES: [(&str, &str); 6] = [("a", ""), ("a/", "a0"), ("a", "b"), ("a/2", "c"), ("b", "\0"), ("idle", "")];
const STREAMS: usize = 3;

/// What a client has asked for and received.
struct Watcher {
    request: pb::WatchCreateRequest,
    start: i64,
    events: Vec<pb::Event>,
    /// The revision of the last header.
    through: i64,
}

struct World {
    sandbox: Sandbox,
    hub: Hub<usize>,
    streams: Vec<StreamId>,
    /// A stream that is not in this set waits until the hub wakes it.
    awake: BTreeSet<usize>,
    reads: BTreeMap<usize, Read>,
    watchers: BTreeMap<(usize, i64), Watcher>,
    keys: BTreeMap<Bytes, pb::KeyValue>,
    history: Vec<pb::Event>,
    revision: i64,
    notifications: usize,
}

fn revision_of(event: &pb::Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

impl World {
    fn new(window_bytes: usize) -> Self {
        let (sandbox, mut hub) = (Sandbox::new(Arc::new(Etcd)), Hub::new(window_bytes));
        let streams = (0..STREAMS).map(|stream| hub.open(stream)).collect();
        let (awake, reads, watchers, keys, history) = Default::default();
        World { sandbox, hub, streams, awake, reads, watchers, keys, history, revision: 1, notifications: 0 }
    }

    fn view(&self) -> View<'_> {
        View::Live(self.sandbox.executor().store())
    }

    fn put(&mut self, key: Bytes, value: Bytes) {
        let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        self.sandbox.call(Request::Operation(Operation::RequestPut(put)).encode()).unwrap();
        self.revision += 1;
        let (create_revision, version) =
            self.keys.get(&key).map_or((self.revision, 1), |kv| (kv.create_revision, kv.version + 1));
        let kv = pb::KeyValue { key, create_revision, mod_revision: self.revision, version, value, lease: 0 };
        let prev_kv = self.keys.insert(kv.key.clone(), kv.clone());
        self.history.push(pb::Event { r#type: 0, kv: Some(kv), prev_kv });
    }

    fn delete(&mut self, (key, end): (&'static str, &'static str)) {
        let delete = pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
        self.sandbox.call(Request::Operation(Operation::RequestDeleteRange(delete)).encode()).unwrap();
        let range = KeyRange { key: key.as_bytes(), end: end.as_bytes() };
        let keys: Vec<Bytes> = self.keys.keys().filter(|key| range.contains(key)).cloned().collect();
        self.revision += i64::from(!keys.is_empty());
        for key in keys {
            let prev_kv = self.keys.remove(&key);
            let kv = pb::KeyValue { key, mod_revision: self.revision, ..Default::default() };
            self.history.push(pb::Event { r#type: 1, kv: Some(kv), prev_kv });
        }
    }

    fn compact(&mut self, revision: i64) {
        if revision > self.view().head().compacted.max(0) {
            self.sandbox.call(Request::Compact { revision }.encode()).unwrap();
            self.sandbox.advance(600);
        }
    }

    fn create(&mut self, stream: usize, request: pb::WatchCreateRequest) {
        let start = if request.start_revision == 0 { self.revision + 1 } else { request.start_revision };
        let id = self.hub.create(self.streams[stream], Options::from(&request), self.revision).unwrap();
        self.watchers.insert((stream, id), Watcher { request, start, events: Vec::new(), through: start - 1 });
        self.awake.insert(stream);
    }

    /// Gives the hub one page. Returns whether more follow.
    fn follow(&mut self) -> bool {
        let Some(from) = self.hub.wanted() else { return false };
        let page = Page::read(self.view(), from);
        let has_more = !page.is_last();
        self.awake.extend(self.hub.append(page));
        has_more
    }

    /// Starts or finishes one step of a stream.
    fn poll(&mut self, stream: usize) {
        if let Some(read) = self.reads.remove(&stream) {
            return self.finish(stream, &read);
        }
        match self.awake.contains(&stream).then(|| self.hub.step(self.streams[stream])).flatten() {
            Some(Step::Read(read)) => drop(self.reads.insert(stream, read)),
            Some(Step::Progress { id, revision }) => {
                self.notifications += 1;
                let is_meant = |key: &(usize, i64)| key.0 == stream && (id == NO_WATCH || id == key.1);
                for key in Vec::from_iter(self.watchers.keys().copied().filter(is_meant)) {
                    self.check(key, revision);
                }
            }
            None => drop(self.awake.remove(&stream)),
        }
    }

    fn finish(&mut self, stream: usize, read: &Read) {
        let (key, mut budget) = ((stream, read.id), Budget { entries: u64::MAX, bytes: usize::MAX });
        match read.in_window().map_or_else(|| read.in_store(self.view(), &mut budget), Ok) {
            Ok(batch) => {
                self.hub.complete(self.streams[stream], &batch);
                let through = batch.through;
                let responses = batch.into_responses(None).map(|bytes| pb::WatchResponse::decode(bytes).unwrap());
                self.watchers.get_mut(&key).unwrap().events.extend(responses.flat_map(|response| response.events));
                self.check(key, through);
            }
            Err(error) => {
                let oldest = oldest_revision(&self.view().head());
                assert_eq!(error, ReadError::Compacted(oldest));
                assert!(self.watchers.remove(&key).unwrap().through + 1 < oldest);
                assert!(self.hub.cancel(self.streams[stream], read.id));
            }
        }
    }

    /// Checks that a watcher has exactly its events up to the revision of a header.
    fn check(&mut self, key: (usize, i64), revision: i64) {
        let Watcher { request, start, events, through } = self.watchers.get_mut(&key).unwrap();
        assert!(std::mem::replace(through, revision) <= revision, "a header went back");
        let range = KeyRange { key: &request.key, end: &request.range_end };
        let wanted = self.history.iter().filter(|event| {
            (*start..=revision).contains(&revision_of(event))
                && range.contains(&event.kv.as_ref().unwrap().key)
                && !request.filters.contains(&event.r#type)
        });
        let shown =
            |it: &pb::Event| pb::Event { prev_kv: it.prev_kv.clone().filter(|_| request.prev_kv), ..it.clone() };
        assert!(wanted.map(shown).eq(events.iter().cloned()), "{request:?} has wrong events up to {revision}");
    }

    fn drain(&mut self) {
        while let Some(stream) = self.awake.first().copied() {
            self.poll(stream);
        }
    }

    fn settle(&mut self) {
        while self.follow() {
            self.drain();
        }
        self.drain();
        let started = self.watchers.iter().filter(|(_, watcher)| watcher.start <= self.revision);
        for key in Vec::from_iter(started.map(|(key, _)| *key)) {
            self.check(key, self.revision);
        }
    }

    fn act(&mut self, kind: u8, n: usize) {
        let (stream, range) = (n % STREAMS, RANGES[n / 3 % RANGES.len()]);
        let takes_requests = !self.reads.contains_key(&stream);
        match kind {
            0..=5 => self.put(KEYS[n % KEYS.len()].into(), vec![kind; [1, 10, 40_000][n / 5 % 3]].into()),
            6 => self.delete(range),
            7 => self.compact(self.revision - (n % 8) as i64),
            8..=10 => drop(self.follow()),
            11 | 12 if takes_requests => {
                let recent = (self.revision + 3 - (n / 18 % 12) as i64).max(1);
                let request = pb::WatchCreateRequest {
                    start_revision: if kind == 11 { 0 } else { recent },
                    filters: [vec![], vec![], vec![0], vec![1]][n / 7 % 4].clone(),
                    prev_kv: n % 11 < 6,
                    progress_notify: true,
                    ..request(range)
                };
                self.create(stream, request);
            }
            13 if takes_requests => {
                self.hub.request_progress(self.streams[stream], self.revision);
                self.awake.insert(stream);
            }
            14 if takes_requests => {
                let id = (n / 3 % 4) as i64;
                assert_eq!(self.hub.cancel(self.streams[stream], id), self.watchers.remove(&(stream, id)).is_some());
                self.awake.insert(stream);
            }
            15 => self.awake.extend(self.hub.tick()),
            _ => self.poll(stream),
        }
    }
}

fn request((key, end): (&'static str, &'static str)) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn watches_get_each_event_once_and_in_order(
        window_bytes in prop::sample::select(vec![0, 3000, 200_000, 8 << 20]),
        actions in prop::collection::vec((0..28u8, 0..10_000usize), 0..200),
    ) {
        let mut world = World::new(window_bytes);
        actions.into_iter().for_each(|(kind, n)| world.act(kind, n));
        world.settle();
    }
}

#[test]
fn revision_that_spans_pages_is_delivered_whole() {
    for window_bytes in [0, 8 << 20] {
        let mut world = World::new(window_bytes);
        (0..1100).for_each(|n| world.put(format!("a/{n:04}").into(), Bytes::new()));
        [("a/", "a0"), ("a/0000", ""), ("a/1099", "")].into_iter().for_each(|range| world.create(0, request(range)));
        world.delete(("a/", "a0"));
        assert!(world.follow());
        // The hub has already passed this watch's only event.
        world.create(1, pb::WatchCreateRequest { start_revision: world.revision, ..request(("a/0001", "")) });
        world.drain();
        world.settle();
        assert_eq!(Vec::from_iter(world.watchers.values().map(|watcher| watcher.events.len())), [1100, 1, 1, 1]);
    }
}

#[test]
fn compaction_cancels_a_stalled_watch_and_never_wakes_an_idle_one() {
    let mut world = World::new(0);
    world.create(0, request(("a", "")));
    world.create(1, request(("idle", "")));
    world.drain();
    for _ in 0..3 {
        world.put("a".into(), Bytes::new());
        world.follow();
    }
    world.compact(world.revision);
    assert_eq!(world.awake, BTreeSet::from([0]));
    world.hub.request_progress(world.streams[1], world.revision);
    world.awake.insert(1);
    world.settle();
    assert_eq!((Vec::from_iter(world.watchers.keys().copied()), world.notifications), (vec![(1, 0)], 1));
}

#[test]
fn later_progress_request_does_not_postpone_an_earlier_one() {
    let mut world = World::new(0);
    world.create(0, request(("idle", "")));
    // The second request has seen a revision that the hub has yet to read.
    world.hub.request_progress(world.streams[0], world.revision);
    world.hub.request_progress(world.streams[0], world.revision + 1);
    world.awake.insert(0);
    world.settle();
    assert_eq!(world.notifications, 1);
    world.put("a".into(), Bytes::new());
    world.settle();
    assert_eq!(world.notifications, 2);
}
