//! The clients that watch. Each has one stream at a time, and resumes all of its watches on the next one.
//!
//! Like etcd's Go client, a watcher resumes after the revision of its last event or of a later progress notification.

use lockstep_etcd::watch::NO_WATCH;

use super::*;

/// The mean interval between two actions of a watcher.
const ACTION_INTERVAL: Micros = SECOND / 10;
/// The maximum number of watches of a watcher.
const WATCHES_MAX: u64 = 3;

/// A client that watches.
#[derive(Default)]
pub(in crate::world) struct Watcher {
    pub(super) stream: Option<Stream>,
    /// The number of streams that it has opened.
    pub(super) streams: u64,
    watches: BTreeMap<i64, Watch>,
    last_id: i64,
}

struct Watch {
    /// The request that resumes the watch.
    request: pb::WatchCreateRequest,
    /// Whether the current stream has confirmed it.
    is_created: bool,
    /// The newest committed revision when it was last requested.
    floor: i64,
    /// Whether a progress notification has set its start revision.
    is_at_progress: bool,
}

impl World {
    /// Creates the watchers, if the service runs the etcd machine.
    pub(in crate::world) fn start_watchers(&mut self) {
        for watcher in 0..self.plan.etcd.map_or(0, |plan| plan.watchers) {
            self.watchers.push(Watcher::default());
            for _ in 0..self.random.between(1, WATCHES_MAX) {
                self.add_watch(watcher);
            }
            self.after(1, Event::Etcd(EtcdEvent::Act { watcher }));
        }
    }

    /// After the fault phase, a watcher only replaces a stream that has ended. More could hide a stalled watch.
    pub(super) fn act_as_watcher(&mut self, watcher: usize) {
        let next = self.random.around(ACTION_INTERVAL);
        self.after(next, Event::Etcd(EtcdEvent::Act { watcher }));
        let is_chaos = self.phase == Phase::Chaos;
        let is_served = self.serving(watcher).is_some_and(|replica| self.is_member(replica));
        if !is_served || (is_chaos && self.random.percent(self.etcd_plan().moves)) {
            return self.reconnect_watcher(watcher);
        }
        match self.random.below(100) {
            0..25 if is_chaos => self.send_stream_command(watcher, StreamCommand::Progress),
            25..32 if is_chaos => {
                let id = self.random.pick(&Vec::from_iter(self.watchers[watcher].watches.keys().copied()));
                self.watchers[watcher].watches.remove(&id);
                self.send_stream_command(watcher, StreamCommand::Cancel(id));
                let id = self.add_watch(watcher);
                self.request_watch(watcher, id);
            }
            _ => {}
        }
    }

    /// Checks the next response of a watcher's stream.
    pub(super) fn receive_response(&mut self, watcher: usize) -> Result<(), Violation> {
        let response = self.read_stream(watcher);
        let pb::WatchResponse { watch_id: id, created, canceled, compact_revision, .. } = response;
        let revision = response.header.map_or(0, |header| header.revision);
        let events = response.events.len();
        let summary = match (created, canceled) {
            (true, _) => format_args!("created at revision {revision}"),
            (_, true) => format_args!("cancelled, compacted up to {compact_revision}"),
            _ => format_args!("{events} events up to revision {revision}"),
        };
        self.trace.line(self.now, format_args!("w{watcher}/{id} {summary}"));
        let checker = self.checkers.etcd.as_ref().expect("the service runs the etcd machine");
        let watches = &mut self.watchers[watcher].watches;
        // The watcher may have cancelled the watch meanwhile.
        match watches.get_mut(&id) {
            Some(watch) if created => return watch.on_created(revision),
            Some(watch) if canceled => {
                checker.check_cancellation(&watch.request, compact_revision)?;
                watch.request.start_revision = self.random.pick(&[0, compact_revision]);
                watch.is_at_progress = false;
                self.request_watch(watcher, id);
                return Ok(());
            }
            _ => {}
        }
        for (_, watch) in watches.iter_mut().filter(|(own, watch)| watch.is_created && [**own, NO_WATCH].contains(&id))
        {
            watch.request.start_revision = checker.check_events(&watch.request, &response)?;
            watch.is_at_progress = events == 0;
            let previous_values = response.events.iter().filter(|event| event.prev_kv.is_some()).count();
            self.counters.add_many(Kind::WatchEvent, events as u64);
            self.counters.add_many(Kind::WatchPrevious, previous_values as u64);
            let progress = if id == NO_WATCH { Kind::ProgressRequested } else { Kind::ProgressPeriodic };
            self.counters.add_many(progress, (events == 0).into());
        }
        Ok(())
    }

    /// Describes a watch that lacks events or a stream, if the watcher has one.
    pub(super) fn describe_lag(&self, watcher: usize) -> Option<String> {
        let serving = self.serving(watcher).map(slot);
        let is_current = |watch: &Watch| watch.is_created && self.etcd_checker().is_current(&watch.request);
        let watch = self.watchers[watcher].watches.values().find(|watch| serving.is_none() || !is_current(watch))?;
        Some(format!("w{watcher} is behind on {serving:?}: {:?}", watch.request))
    }

    /// Closes a watcher's stream, and opens one to a random member if that is running.
    fn reconnect_watcher(&mut self, watcher: usize) {
        self.close_stream(watcher);
        let replica = self.random.pick(&self.targets()).0 as usize;
        let Some(revision) = self.inspect(replica, |view, _| view.head().revision) else { return };
        self.trace.line(self.now, format_args!("w{watcher} connects to {}", slot(replica)));
        self.open_stream(watcher, replica);
        for id in Vec::from_iter(self.watchers[watcher].watches.keys().copied()) {
            let Watch { ref request, is_created, is_at_progress, .. } = self.watchers[watcher].watches[&id];
            let is_ahead = (revision + 2..=self.etcd_checker().model.revision() + 1).contains(&request.start_revision);
            self.count_if(is_created, Kind::WatchMoved);
            self.count_if(is_created && is_at_progress, Kind::WatchMovedAtProgress);
            self.count_if(is_created && is_ahead, Kind::WatchMovedAhead);
            self.request_watch(watcher, id);
        }
    }

    fn add_watch(&mut self, watcher: usize) -> i64 {
        self.watchers[watcher].last_id += 1;
        let id = self.watchers[watcher].last_id;
        let request = self.etcd_generator().watch(id);
        self.watchers[watcher]
            .watches
            .insert(id, Watch { request, is_created: false, floor: 0, is_at_progress: false });
        id
    }

    fn request_watch(&mut self, watcher: usize, id: i64) {
        let floor = self.etcd_checker().model.revision();
        let watch = self.watchers[watcher].watches.get_mut(&id).expect("the watcher has this watch");
        watch.is_created = false;
        watch.floor = floor;
        let request = watch.request.clone();
        self.trace.line(self.now, format_args!("w{watcher}/{id} watches from revision {}", request.start_revision));
        self.send_stream_command(watcher, StreamCommand::Create(request));
    }
}

impl Watch {
    fn on_created(&mut self, revision: i64) -> Result<(), Violation> {
        self.is_created = true;
        if self.request.start_revision == 0 {
            let floor = self.floor;
            require!(
                revision >= floor,
                "linearizable",
                "a watch from now starts at {revision}, before revision {floor}"
            );
            self.request.start_revision = revision + 1;
        }
        Ok(())
    }
}
