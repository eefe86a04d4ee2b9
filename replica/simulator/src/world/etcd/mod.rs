//! The watches of [`Scenario::Etcd`].
//!
//! Each process has a production [`Hub`](lockstep_etcd::watch::Hub). The simulator replaces the tasks that drive it in
//! `replica/etcd/api`, and lets time pass wherever they wait. A stream runs only when the hub wakes it, so a lost
//! wake-up leaves its watcher behind.
//!
//! | Module | Subject |
//! |---|---|
//! | this one | the events, and the checks after a poll and at the end |
//! | `hubs` | the task that follows the store, as in `watch_hub.rs` |
//! | `streams` | the replica's side of a stream, as in `watch.rs` |
//! | `watchers` | the clients, which resume their watches as etcd's Go client does |

mod hubs;
mod streams;
mod watchers;

use lockstep_etcd::watch::Page;
use lockstep_etcd::{Position, View as StoreView, pb};
use lockstep_machine::Executor;

use super::*;
use crate::etcd::{EtcdGenerator, EtcdPlan};
pub(super) use hubs::WatchHub;
use streams::{Stream, StreamCommand};
pub(super) use watchers::Watcher;

/// The longest time that a task waits for its thread.
const SCHEDULING_MAX: Micros = 2_000;

/// An event of the etcd workload. `stream` numbers the streams of a watcher.
pub(super) enum EtcdEvent {
    /// A watcher reconnects, changes a watch or asks for progress.
    Act { watcher: usize },
    /// A watcher reads the next response.
    Receive { watcher: usize, stream: u64 },
    /// The replica's side of a stream takes a step.
    Serve { replica: usize, watcher: usize, stream: u64 },
    /// A hub reads a page of the store.
    Follow { replica: usize, process: u64 },
    /// A hub receives the page that it has read at this position and height.
    Append { replica: usize, process: u64, page: Box<Page>, from: Position, height: Height },
    /// An interval of `progress_notify` ends.
    Tick { replica: usize, process: u64 },
}

impl EtcdEvent {
    /// See [`Event::wakes`].
    pub(super) fn wakes(&self) -> Option<(usize, usize)> {
        match self {
            EtcdEvent::Act { .. } | EtcdEvent::Receive { .. } => None,
            EtcdEvent::Serve { replica, .. }
            | EtcdEvent::Follow { replica, .. }
            | EtcdEvent::Append { replica, .. }
            | EtcdEvent::Tick { replica, .. } => Some((*replica, 0)),
        }
    }
}

impl World {
    pub(super) fn take_etcd_event(&mut self, event: EtcdEvent) -> Result<(), Violation> {
        match event {
            EtcdEvent::Act { watcher } => self.act_as_watcher(watcher),
            EtcdEvent::Receive { watcher, stream } | EtcdEvent::Serve { watcher, stream, .. }
                if !self.is_stream_open(watcher, stream) => {}
            EtcdEvent::Receive { watcher, .. } => return self.receive_response(watcher),
            EtcdEvent::Serve { watcher, .. } => return self.serve_stream(watcher),
            EtcdEvent::Follow { replica, process }
            | EtcdEvent::Append { replica, process, .. }
            | EtcdEvent::Tick { replica, process }
                if self.hosts[replica].process != process => {}
            EtcdEvent::Follow { replica, .. } => self.read_page(replica),
            EtcdEvent::Append { replica, page, from, height, .. } => self.append_page(replica, *page, from, height),
            EtcdEvent::Tick { replica, .. } => self.tick_progress(replica),
        }
        Ok(())
    }

    /// Tells the checker about the time until the next event.
    pub(super) fn pass_lease_time(&mut self, until: Micros) {
        if let Some(etcd) = &mut self.checkers.etcd {
            etcd.pass(until - self.now, self.hosts.iter().any(|host| host.role == RoleName::Leader));
        }
    }

    /// Checks a replica's state after a poll, and lets its hub follow that state.
    pub(super) fn run_etcd(&mut self, replica: usize, output: &Output, decided: bool) -> Result<(), Violation> {
        let Some(etcd) = &self.checkers.etcd else { return Ok(()) };
        // The digests extend this check to the replicas that apply a block later.
        if let Some(state) =
            self.readable_state(replica).filter(|state| decided && state.applied() == self.checkers.height())
        {
            try_reading(|| etcd.check_state(StoreView::Live(state.store()), state.applied())).unwrap_or(Ok(()))?;
        }
        self.count_if(output.installed.is_some() && self.has_watches(replica), Kind::InstalledWithWatches);
        if !output.applied.is_empty() || output.installed.is_some() || output.rebuilt.is_some() {
            self.wake_hub(replica);
        }
        Ok(())
    }

    /// Describes the leases that have yet to expire and the watchers that are behind. The run waits for both.
    pub(super) fn etcd_backlog(&self) -> Vec<String> {
        let Some(etcd) = &self.checkers.etcd else { return Vec::new() };
        let leases = Some(etcd.model.lease_count()).filter(|count| *count > 0);
        let watchers = (0..self.watchers.len()).filter_map(|watcher| self.describe_lag(watcher));
        leases.map(|count| format!("{count} abandoned leases have not expired")).into_iter().chain(watchers).collect()
    }

    /// Returns a random request of a session client, if the service runs the etcd machine.
    pub(super) fn etcd_request(&mut self) -> Option<RequestKind> {
        let padding = self.plan.clients.padding;
        self.plan.etcd.map(|_| RequestKind::Write { body: self.etcd_generator().request(&padding) })
    }

    /// Returns the state that a replica's front end may read.
    fn readable_state(&self, replica: usize) -> Option<&Executor> {
        let State::Up { engine, .. } = &self.hosts[replica].state else { return None };
        engine.state()
    }

    /// Reads that state, unless a file fails.
    fn inspect<T>(&self, replica: usize, read: impl FnOnce(StoreView<'_>, Height) -> T) -> Option<T> {
        let state = self.readable_state(replica)?;
        try_reading(|| read(StoreView::Live(state.store()), state.applied())).ok()
    }

    /// Schedules an event soon. During the fault phase, the given percentage of events is much later.
    fn schedule_etcd(&mut self, late: u64, event: EtcdEvent) {
        let is_late = self.phase == Phase::Chaos && self.random.percent(late);
        let delay = self.random.between(1, if is_late { EtcdPlan::LAG_MAX } else { SCHEDULING_MAX });
        self.after(delay, Event::Etcd(event));
    }

    pub(super) fn etcd_generator(&mut self) -> EtcdGenerator<'_> {
        let model = &self.checkers.etcd.as_ref().expect("the service runs the etcd machine").model;
        // Changes of the users could outdate the guard of every probe.
        let accounts = if self.phase == Phase::Chaos { self.etcd_plan().accounts } else { 0 };
        EtcdGenerator { plan: EtcdPlan { accounts, ..self.etcd_plan() }, random: &mut self.random, model }
    }

    fn etcd_plan(&self) -> EtcdPlan {
        self.plan.etcd.expect("the service runs the etcd machine")
    }

    fn etcd_checker(&self) -> &EtcdChecker {
        self.checkers.etcd.as_ref().expect("the service runs the etcd machine")
    }
}
