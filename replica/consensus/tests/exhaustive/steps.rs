//! Memoized replica transitions. A replica is a pure state machine, so each step is computed once and reused in all
//! global states that contain the same replica state. Replica states and messages are interned as small numbers.

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};

use lockstep_consensus::Envelope;
use lockstep_types::Slot;

use super::host::{Event, Host, Settings};

/// An interned replica state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HostId(u32);

/// An interned message, with its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(u16);

/// An input to one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stimulus {
    Receive(MessageId),
    Local(Event),
}

/// A replica state and the memoized results for it.
struct CachedState {
    host: Host,
    next: BTreeMap<Stimulus, (HostId, Box<[MessageId]>)>,
    /// The results of [`Steps::is_relevant`], keyed by its arguments.
    is_relevant: BTreeMap<(MessageId, bool), bool>,
}

pub struct Steps {
    settings: Settings,
    hosts: Vec<CachedState>,
    /// Keyed by fingerprint.
    host_ids: HashMap<u64, HostId>,
    messages: Vec<(Slot, Envelope)>,
    message_ids: HashMap<(Slot, Envelope), MessageId>,
}

impl Steps {
    pub fn new(settings: Settings) -> Self {
        let (host_ids, message_ids) = Default::default();
        Steps { settings, hosts: Vec::new(), host_ids, messages: Vec::new(), message_ids }
    }

    /// Returns the state of a replica with an empty disk.
    pub fn start(&mut self, slot: Slot) -> HostId {
        self.intern_host(Host::new(slot, &self.settings))
    }

    pub fn host(&self, id: HostId) -> &Host {
        &self.hosts[id.0 as usize].host
    }

    pub fn message(&self, id: MessageId) -> &(Slot, Envelope) {
        &self.messages[usize::from(id.0)]
    }

    /// Returns the index of the message's recipient.
    pub fn to(&self, id: MessageId) -> usize {
        self.message(id).1.to.get() as usize - 1
    }

    /// Returns the replica's outstanding fetch request.
    pub fn pending_fetch(&mut self, id: HostId) -> Option<MessageId> {
        let host = self.host(id);
        let message = (host.core.me(), host.pending_fetch()?.clone());
        Some(self.intern_message(message))
    }

    /// Returns the next state and the messages sent, or an error if an assertion failed.
    pub fn take(&mut self, id: HostId, step: Stimulus) -> Result<(HostId, &[MessageId]), String> {
        if !self.hosts[id.0 as usize].next.contains_key(&step) {
            let outcome = self.compute(id, step)?;
            self.hosts[id.0 as usize].next.insert(step, outcome);
        }
        let (next, sent) = &self.hosts[id.0 as usize].next[&step];
        Ok((*next, sent))
    }

    /// Returns true if the message can still affect this replica and must stay in the network.
    pub fn is_relevant(&mut self, id: HostId, message: MessageId, may_crash: bool) -> bool {
        let whole @ (from, envelope) = &self.messages[usize::from(message.0)];
        let CachedState { host, is_relevant, .. } = &mut self.hosts[id.0 as usize];
        *is_relevant.entry((message, may_crash)).or_insert_with(|| {
            host.is_relevant(*from, &envelope.message, may_crash) || host.is_affected_by(whole, &self.settings)
        })
    }

    fn compute(&mut self, id: HostId, step: Stimulus) -> Result<(HostId, Box<[MessageId]>), String> {
        let mut host = self.host(id).clone();
        let take = || match step {
            Stimulus::Receive(message) => host.receive(self.message(message).clone(), &self.settings),
            Stimulus::Local(event) => host.take(event, &self.settings),
        };
        let sent = catch_unwind(AssertUnwindSafe(take));
        let sent = sent.map_err(|_| format!("an assertion failed on {}", self.host(id).core))?;
        let sent = sent.into_iter().map(|envelope| self.intern_message((host.core.me(), envelope))).collect();
        Ok((self.intern_host(host), sent))
    }

    fn intern_host(&mut self, host: Host) -> HostId {
        *self.host_ids.entry(host.fingerprint(&self.settings)).or_insert_with(|| {
            self.hosts.push(CachedState { host, next: BTreeMap::new(), is_relevant: BTreeMap::new() });
            HostId(u32::try_from(self.hosts.len() - 1).expect("the number of states fits in u32"))
        })
    }

    fn intern_message(&mut self, message: (Slot, Envelope)) -> MessageId {
        *self.message_ids.entry(message).or_insert_with_key(|message| {
            self.messages.push(message.clone());
            MessageId(u16::try_from(self.messages.len() - 1).expect("the number of distinct messages fits in u16"))
        })
    }
}
