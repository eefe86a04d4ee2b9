//! Watchers follow the machine's events through the views of one replica at a time, and resume on any other.

use super::*;

/// The number of watchers.
pub(super) const WATCHERS: usize = 2;

/// A client that follows the events.
#[derive(Clone, Copy, Default)]
pub(super) struct Watcher {
    /// The sequence number of the last event that it has received. This is its resume token.
    after: u64,
    /// The replica and the process whose views it follows.
    follows: Option<(usize, u64)>,
}

impl World {
    /// Disconnects a watcher. It resumes on any replica once that replica has answered its barrier.
    pub(super) fn move_watcher(&mut self, watcher: usize) {
        let next = self.random.around(2 * self.plan.second);
        self.schedule(next, WorkloadEvent::Watch { watcher });
        self.workload.watchers[watcher].follows = None;
        let delay = self.random.below(next / 2);
        let target = self.victim();
        self.schedule(delay, WorkloadEvent::Arrive { target, call: Call::Barrier(watcher) });
    }

    /// Resumes a watcher on the replica that has answered its barrier.
    pub(super) fn attach_watcher(&mut self, watcher: usize, replica: usize, floor: Height) -> Result<(), Violation> {
        let host = &self.hosts[replica];
        let shown = host.runtime.view.status().last_event;
        let known = self.machine_checker().status_at(floor).last_event;
        require!(
            shown >= known,
            "linearizable",
            "{} shows {shown} events after a barrier that began with {known}",
            slot(replica)
        );
        self.workload.watchers[watcher].follows = Some((replica, host.process));
        self.count_if(self.workload.watchers[watcher].after > 0, Kind::WatchResumed);
        self.notify_watchers(replica)
    }

    /// Sends the new events in a replica's view to the watchers that follow it.
    pub(super) fn notify_watchers(&mut self, replica: usize) -> Result<(), Violation> {
        let view = self.hosts[replica].runtime.view.clone();
        let process = self.hosts[replica].process;
        for number in 0..WATCHERS {
            let Watcher { mut after, follows } = self.workload.watchers[number];
            if follows != Some((replica, process)) {
                continue;
            }
            // After a fault, the watcher continues from the next view.
            let events_after = |after| try_reading(|| view.events_after(after).map(Vec::from_iter));
            let Ok(mut events) = events_after(after) else { continue };
            if events.is_none() {
                let compacted = view.status().compacted_event;
                require!(after < compacted, "events have no gap or duplicate", "the events after {after} are withheld");
                self.counters.add(Kind::WatchCompacted);
                let Ok(rest) = events_after(compacted) else { continue };
                after = compacted;
                events = rest;
            }
            for event in events.into_iter().flatten() {
                self.machine_checker().check_event(after, &event)?;
                self.counters.add(Kind::EventWatched);
                after += 1;
            }
            let last = view.status().last_event;
            require!(after >= last, "events have no gap or duplicate", "w{number} stops at event {after} of {last}");
            self.workload.watchers[number].after = after;
        }
        Ok(())
    }
}
