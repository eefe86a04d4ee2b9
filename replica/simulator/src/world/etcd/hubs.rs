//! The task that feeds a replica's hub with pages of the store, and times its progress notifications.

use lockstep_etcd::watch::Hub;

use super::*;

/// The pause after a read that failed because the state is suspect.
const RETRY: Micros = SECOND / 4;

/// The hub of one process. Its wakers are the numbers of the watchers.
pub(in crate::world) struct WatchHub {
    pub(super) hub: Hub<usize>,
    /// Whether the task is reading a page. Otherwise it waits for a block or a watch.
    is_reading: bool,
    /// The barriers that the engine has not answered yet, each with its watcher and stream.
    pub(super) barriers: BTreeMap<Token, (usize, u64)>,
}

impl World {
    /// Returns the hub of a running replica, and starts it on first use.
    pub(super) fn hub(&mut self, replica: usize) -> &mut WatchHub {
        let window_bytes = self.etcd_plan().window_bytes;
        let process = self.hosts[replica].process;
        if self.hosts[replica].watch_hub.is_none() {
            self.after(self.plan.second, Event::Etcd(EtcdEvent::Tick { replica, process }));
        }
        let new = || WatchHub { hub: Hub::new(window_bytes), is_reading: false, barriers: BTreeMap::new() };
        self.hosts[replica].watch_hub.get_or_insert_with(new)
    }

    pub(super) fn has_watches(&self, replica: usize) -> bool {
        self.hosts[replica].watch_hub.as_ref().is_some_and(|task| task.hub.wanted().is_some())
    }

    pub(super) fn wake_hub(&mut self, replica: usize) {
        if self.has_watches(replica) && !self.hub(replica).is_reading {
            self.hub(replica).is_reading = true;
            let process = self.hosts[replica].process;
            self.schedule_etcd(self.etcd_plan().late_hubs, EtcdEvent::Follow { replica, process });
        }
    }

    pub(super) fn read_page(&mut self, replica: usize) {
        let process = self.hosts[replica].process;
        let Some(from) = self.hub(replica).hub.wanted() else {
            self.hub(replica).is_reading = false;
            return;
        };
        let read =
            |view: StoreView<'_>, height| (Box::new(Page::read(view, from)), from < view.head().retained, height);
        let Some((page, is_gap, height)) = self.inspect(replica, read) else {
            return self.after(RETRY, Event::Etcd(EtcdEvent::Follow { replica, process }));
        };
        self.count_if(is_gap, Kind::HubGap);
        self.count_if(from.index > 0, Kind::PageWithinRevision);
        self.schedule_etcd(0, EtcdEvent::Append { replica, process, page, from, height });
    }

    pub(super) fn append_page(&mut self, replica: usize, page: Page, from: Position, height: Height) {
        let task = self.hub(replica);
        task.is_reading = false;
        let is_last = page.is_last() && task.hub.wanted() == Some(from);
        task.hub.append(page).into_iter().for_each(|watcher| self.wake_stream(watcher));
        if !is_last || self.readable_state(replica).is_none_or(|state| state.applied() > height) {
            self.wake_hub(replica);
        }
    }

    /// The ticks end with the faults, because they would hide a lost wake-up.
    pub(super) fn tick_progress(&mut self, replica: usize) {
        if self.phase == Phase::Chaos {
            self.hub(replica).hub.tick().into_iter().for_each(|watcher| self.wake_stream(watcher));
            let process = self.hosts[replica].process;
            self.after(self.plan.second, Event::Etcd(EtcdEvent::Tick { replica, process }));
        }
    }
}
