//! What events do to replicas. A replica is pure, so each step is worked out once, and looked up in the many states of the whole that
//! differ elsewhere only. There, replicas and messages are numbers.

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};

use lockstep_consensus::Envelope;
use lockstep_types::Slot;

use super::host::{Event, Host, Setting};

/// One state of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HostId(u32);

/// One message, with its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LetterId(u16);

/// What may happen to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Receive(LetterId),
    Local(Event),
}

/// A state of a replica, and what was found out about it so far.
struct Known {
    host: Host,
    next: BTreeMap<Step, (HostId, Box<[LetterId]>)>,
    /// By the message, and whether its power may still fail.
    heeds: BTreeMap<(LetterId, bool), bool>,
}

pub struct Steps {
    setting: Setting,
    hosts: Vec<Known>,
    /// By fingerprint.
    host_ids: HashMap<u64, HostId>,
    letters: Vec<(Slot, Envelope)>,
    letter_ids: HashMap<(Slot, Envelope), LetterId>,
}

impl Steps {
    pub fn new(setting: Setting) -> Self {
        let (host_ids, letter_ids) = Default::default();
        Steps { setting, hosts: Vec::new(), host_ids, letters: Vec::new(), letter_ids }
    }

    /// A replica with an empty disk.
    pub fn start(&mut self, slot: Slot) -> HostId {
        self.name_host(Host::new(slot, &self.setting))
    }

    pub fn host(&self, id: HostId) -> &Host {
        &self.hosts[id.0 as usize].host
    }

    pub fn letter(&self, id: LetterId) -> &(Slot, Envelope) {
        &self.letters[usize::from(id.0)]
    }

    /// The receiver, from 0.
    pub fn to(&self, id: LetterId) -> usize {
        self.letter(id).1.to.get() as usize - 1
    }

    /// The question for blocks whose answer a replica waits for.
    pub fn asked(&mut self, id: HostId) -> Option<LetterId> {
        let host = self.host(id);
        let letter = (host.core.me(), host.asked()?.clone());
        Some(self.name_letter(letter))
    }

    /// What a step makes of a replica, and what is sent; or that an assertion failed.
    pub fn take(&mut self, id: HostId, step: Step) -> Result<(HostId, &[LetterId]), String> {
        if !self.hosts[id.0 as usize].next.contains_key(&step) {
            let outcome = self.work_out(id, step)?;
            self.hosts[id.0 as usize].next.insert(step, outcome);
        }
        let (next, sent) = &self.hosts[id.0 as usize].next[&step];
        Ok((*next, sent))
    }

    /// Whether a message stays on its way to this replica.
    pub fn heeds(&mut self, id: HostId, letter: LetterId, may_crash: bool) -> bool {
        let whole @ (from, envelope) = &self.letters[usize::from(letter.0)];
        let Known { host, heeds, .. } = &mut self.hosts[id.0 as usize];
        *heeds.entry((letter, may_crash)).or_insert_with(|| {
            host.heeds(*from, &envelope.message, may_crash) || host.is_moved_by(whole, &self.setting)
        })
    }

    fn work_out(&mut self, id: HostId, step: Step) -> Result<(HostId, Box<[LetterId]>), String> {
        let mut host = self.host(id).clone();
        let take = || match step {
            Step::Receive(letter) => host.receive(self.letter(letter).clone(), &self.setting),
            Step::Local(event) => host.take(event, &self.setting),
        };
        let sent = catch_unwind(AssertUnwindSafe(take));
        let sent = sent.map_err(|_| format!("an assertion failed on {}", self.host(id).core))?;
        let sent = sent.into_iter().map(|envelope| self.name_letter((host.core.me(), envelope))).collect();
        Ok((self.name_host(host), sent))
    }

    fn name_host(&mut self, host: Host) -> HostId {
        *self.host_ids.entry(host.print(&self.setting)).or_insert_with(|| {
            self.hosts.push(Known { host, next: BTreeMap::new(), heeds: BTreeMap::new() });
            HostId(u32::try_from(self.hosts.len() - 1).expect("memory ends before"))
        })
    }

    fn name_letter(&mut self, letter: (Slot, Envelope)) -> LetterId {
        *self.letter_ids.entry(letter).or_insert_with_key(|letter| {
            self.letters.push(letter.clone());
            LetterId(u16::try_from(self.letters.len() - 1).expect("three replicas have thousands of things to say"))
        })
    }
}
