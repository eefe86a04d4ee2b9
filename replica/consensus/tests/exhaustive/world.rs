//! The global state of the search: three replicas and the messages in flight, its transitions and its safety checks.

use lockstep_consensus::{Message, RoleName};
use lockstep_types::Slot;

use super::host::{Event, Host, is_effectively_committed};
use super::steps::{HostId, MessageId, Steps, Stimulus};

const REPLICAS: usize = 3;

/// The events that may still occur.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bounds {
    pub requests: u8,
    /// The index of the replica that may lose power, once.
    pub power_cut: Option<u8>,
    /// The number of times that a follower may time out or a leader may step down.
    pub elections: u8,
    /// The standby that may be promoted.
    pub promotion: Option<Slot>,
}

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Deliver(MessageId),
    /// The replica's fetch request is delivered and answered.
    Fetch(u8),
    Sync(u8),
    /// The replica loses power after writing this many of its queued records.
    PowerCut(u8, u8),
    Propose(u8),
    Promote(u8),
    /// The first replica times out, and the second grants its pre-vote.
    TimeOut(u8, u8),
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct World {
    pub members: [HostId; REPLICAS],
    /// Sorted, without duplicates.
    pub messages: Vec<MessageId>,
    pub remaining: Bounds,
}

/// The messages sent, or a description of a failed assertion.
type Sent = Result<Vec<MessageId>, String>;

impl World {
    /// Returns a state in which the first replica leads and all members follow it.
    pub fn with_leader(steps: &mut Steps) -> World {
        let members = [1, 2, 3].map(|slot| steps.start(Slot::new(slot)));
        let world = World { members, messages: Vec::new(), remaining: Bounds { elections: 1, ..Bounds::default() } };
        let elected = world.after(steps, Action::TimeOut(0, 1)).expect("the setup violates nothing");
        let mut world = elected.expect("the pre-vote succeeds");
        let sent = std::mem::take(&mut world.messages);
        world.settle(steps, Ok(sent));
        assert_eq!(steps.host(world.members[0]).core.role(), RoleName::Leader);
        world
    }

    /// Applies an event to the first replica and runs until the system is idle.
    pub fn prepare(&mut self, steps: &mut Steps, event: Event) {
        let sent = self.apply_event(steps, 0, event);
        self.settle(steps, sent);
    }

    /// Syncs all disks and delivers all messages until the system is idle.
    fn settle(&mut self, steps: &mut Steps, sent: Sent) {
        let mut in_flight = sent.expect("the setup violates nothing");
        loop {
            let mut sent: Vec<Sent> = in_flight.into_iter().map(|message| self.deliver(steps, message)).collect();
            for at in 0..REPLICAS {
                sent.extend([self.apply_event(steps, at, Event::Sync), self.fetch(steps, at)]);
            }
            in_flight = sent.into_iter().flat_map(|sent| sent.expect("the setup violates nothing")).collect();
            if in_flight.is_empty() {
                return;
            }
        }
    }

    pub fn actions(&self, steps: &Steps) -> Vec<Action> {
        let mut actions: Vec<Action> = self.messages.iter().copied().map(Action::Deliver).collect();
        let Bounds { requests, power_cut, elections, promotion } = self.remaining;
        for (at, member) in (0..).zip(self.members) {
            let host = steps.host(member);
            actions.extend(host.pending_fetch().map(|_| Action::Fetch(at)));
            actions.extend((host.queued() > 0).then_some(Action::Sync(at)));
            if power_cut == Some(at) {
                actions.extend((0..=host.queued() as u8).map(|kept| Action::PowerCut(at, kept)));
            }
            if host.core.can_propose() {
                actions.extend((requests > 0).then_some(Action::Propose(at)));
                actions.extend(promotion.map(|_| Action::Promote(at)));
            }
            if elections > 0 {
                let others = (0..REPLICAS as u8).filter(|other| *other != at);
                // A leader steps down without a pre-vote, so the choice of the second replica does not matter.
                let choices = if host.core.role() == RoleName::Leader { 1 } else { usize::MAX };
                actions.extend(others.take(choices).map(|other| Action::TimeOut(at, other)));
            }
        }
        actions
    }

    /// Returns the state after `action`, or `None` if the action has no effect.
    pub fn after(&self, steps: &mut Steps, action: Action) -> Result<Option<World>, String> {
        let mut world = self.clone();
        let mut sent = match action {
            Action::Deliver(message) => world.deliver(steps, message)?,
            Action::Fetch(at) => world.fetch(steps, at.into())?,
            Action::Sync(at) => world.apply_event(steps, at.into(), Event::Sync)?,
            Action::PowerCut(at, kept) => {
                world.remaining.power_cut = None;
                world.apply_event(steps, at.into(), Event::PowerCut(kept))?
            }
            Action::Propose(at) => {
                world.remaining.requests -= 1;
                world.apply_event(steps, at.into(), Event::Propose(self.remaining.requests))?
            }
            Action::Promote(at) => {
                let slot = world.remaining.promotion.take().expect("a promotion is pending");
                world.apply_event(steps, at.into(), Event::Promote(slot))?
            }
            Action::TimeOut(at, other) => {
                world.remaining.elections -= 1;
                let sent = world.time_out(steps, at.into(), other.into())?;
                let view = |world: &World| steps.host(world.members[usize::from(at)]).core.view();
                if view(&world) == view(self) {
                    return Ok(None);
                }
                sent
            }
        };
        for at in 0..REPLICAS {
            // Unless a power cut is still to come, a slow disk is indistinguishable from a slow network.
            while !world.may_crash(at) && steps.host(world.members[at]).queued() > 0 {
                sent.extend(world.apply_event(steps, at, Event::Sync)?);
            }
        }
        sent.retain(|message| self.messages.binary_search(message).is_err());
        if sent.is_empty() && world == *self {
            return Ok(None);
        }
        world.post(steps, sent);
        Ok(Some(world))
    }

    fn may_crash(&self, at: usize) -> bool {
        self.remaining.power_cut.map(usize::from) == Some(at)
    }

    /// Adds messages to the network, and removes those that can have no further effect.
    fn post(&mut self, steps: &mut Steps, sent: Vec<MessageId>) {
        let mut messages = std::mem::take(&mut self.messages);
        messages.extend(sent);
        messages.sort_unstable();
        messages.dedup();
        messages.retain(|message| {
            let to = steps.to(*message);
            steps.is_relevant(self.members[to], *message, self.may_crash(to))
        });
        self.messages = messages;
    }

    fn step(&mut self, steps: &mut Steps, at: usize, step: Stimulus) -> Sent {
        let (member, sent) = steps.take(self.members[at], step)?;
        self.members[at] = member;
        Ok(sent.to_vec())
    }

    fn apply_event(&mut self, steps: &mut Steps, at: usize, event: Event) -> Sent {
        self.step(steps, at, Stimulus::Local(event))
    }

    fn deliver(&mut self, steps: &mut Steps, message: MessageId) -> Sent {
        self.step(steps, steps.to(message), Stimulus::Receive(message))
    }

    /// Delivers a request and its replies.
    fn round_trip(&mut self, steps: &mut Steps, request: MessageId) -> Sent {
        let mut sent = Vec::new();
        for reply in self.deliver(steps, request)? {
            sent.extend(self.deliver(steps, reply)?);
        }
        Ok(sent)
    }

    fn fetch(&mut self, steps: &mut Steps, at: usize) -> Sent {
        steps.pending_fetch(self.members[at]).map_or(Ok(Vec::new()), |request| self.round_trip(steps, request))
    }

    /// Times out replica `at`. Replica `other` loses its connection to the leader and answers the pre-vote.
    fn time_out(&mut self, steps: &mut Steps, at: usize, other: usize) -> Sent {
        let mut sent = self.apply_event(steps, at, Event::Silence)?;
        let is_pre_vote = |message: &MessageId| {
            steps.to(*message) == other && matches!(steps.message(*message).1.message, Message::PreCheck { .. })
        };
        if let Some(request) = sent.iter().copied().find(is_pre_vote) {
            sent.extend(self.apply_event(steps, other, Event::Disconnect)?);
            sent.extend(self.round_trip(steps, request)?);
        }
        Ok(sent)
    }

    /// Returns the first violated safety property, if any.
    pub fn violation(&self, steps: &Steps) -> Option<String> {
        let hosts: [&Host; REPLICAS] = self.members.map(|member| steps.host(member));
        if let Some(violation) = hosts.iter().find_map(|host| host.violation.clone()) {
            return Some(violation);
        }
        for host in &hosts {
            for other in &hosts {
                if let Some((one, two)) = host.committed.iter().zip(&other.committed).find(|(one, two)| one != two) {
                    return Some(format!("{one} and {two} are both committed"));
                }
            }
        }
        for leader in hosts.iter().filter(|host| host.core.role() == RoleName::Leader) {
            let view = leader.core.view();
            let lacks = |block| !leader.core.chain().holds(block);
            for host in &hosts {
                if let Some((_, block)) = host.decided.range(..view).find(|(_, block)| lacks(**block)) {
                    return Some(format!("the leader of {view} lacks {block}, which is committed"));
                }
                let earlier = host.proposed.iter().filter(|proposed| proposed.block.view < view);
                if let Some(proposed) =
                    earlier.into_iter().find(|it| lacks(it.block) && is_effectively_committed(it, host, &hosts))
                {
                    return Some(format!(
                        "the leader of {view} lacks {}, which a majority acknowledged",
                        proposed.block
                    ));
                }
            }
        }
        None
    }
}
