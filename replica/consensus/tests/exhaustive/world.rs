//! Three replicas and the messages between them: what can happen next, and what must hold.

use lockstep_consensus::{Message, RoleName};
use lockstep_types::Slot;

use super::host::{Event, Host, is_settled};
use super::steps::{HostId, LetterId, Step, Steps};

const REPLICAS: usize = 3;

/// What may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bounds {
    pub requests: u8,
    /// Whose power may fail, once, from 0.
    pub power_cut: Option<u8>,
    /// Times that somebody gives its leader up, or a leader itself.
    pub departures: u8,
    /// The standby that may be given a vote.
    pub promotion: Option<Slot>,
}

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Deliver(LetterId),
    /// The question for blocks arrives where it was sent.
    Ask(u8),
    Sync(u8),
    /// With so many of the queued records written.
    PowerCut(u8, u8),
    Propose(u8),
    Promote(u8),
    /// The first gives its leader up, and the second would as well.
    Depart(u8, u8),
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct World {
    pub members: [HostId; REPLICAS],
    /// In order, each once.
    pub letters: Vec<LetterId>,
    pub left: Bounds,
}

/// What is sent, or the assertion that failed.
type Sent = Result<Vec<LetterId>, String>;

impl World {
    /// The first replica leads, and all members know it.
    pub fn led(steps: &mut Steps) -> World {
        let members = [1, 2, 3].map(|slot| steps.start(Slot::new(slot)));
        let world = World { members, letters: Vec::new(), left: Bounds { departures: 1, ..Bounds::default() } };
        let left = world.after(steps, Action::Depart(0, 1)).expect("nothing is wrong yet");
        let mut world = left.expect("both would leave");
        let sent = std::mem::take(&mut world.letters);
        world.settle(steps, Ok(sent));
        assert_eq!(steps.host(world.members[0]).core.role(), RoleName::Leader);
        world
    }

    /// Something happens to the first replica, and all that comes of it.
    pub fn prepare(&mut self, steps: &mut Steps, event: Event) {
        let sent = self.happen(steps, 0, event);
        self.settle(steps, sent);
    }

    /// All disks write and all messages arrive, until nothing is left to do.
    fn settle(&mut self, steps: &mut Steps, sent: Sent) {
        let mut under_way = sent.expect("nothing is wrong yet");
        loop {
            let mut sent: Vec<Sent> = under_way.into_iter().map(|letter| self.deliver(steps, letter)).collect();
            for at in 0..REPLICAS {
                sent.extend([self.happen(steps, at, Event::Sync), self.ask(steps, at)]);
            }
            under_way = sent.into_iter().flat_map(|sent| sent.expect("nothing is wrong yet")).collect();
            if under_way.is_empty() {
                return;
            }
        }
    }

    pub fn actions(&self, steps: &Steps) -> Vec<Action> {
        let mut actions: Vec<Action> = self.letters.iter().copied().map(Action::Deliver).collect();
        let Bounds { requests, power_cut, departures, promotion } = self.left;
        for (at, member) in (0..).zip(self.members) {
            let host = steps.host(member);
            actions.extend(host.asked().map(|_| Action::Ask(at)));
            actions.extend((host.queued() > 0).then_some(Action::Sync(at)));
            if power_cut == Some(at) {
                actions.extend((0..=host.queued() as u8).map(|kept| Action::PowerCut(at, kept)));
            }
            if host.core.can_propose() {
                actions.extend((requests > 0).then_some(Action::Propose(at)));
                actions.extend(promotion.map(|_| Action::Promote(at)));
            }
            if departures > 0 {
                let others = (0..REPLICAS as u8).filter(|other| *other != at);
                // A leader asks nobody.
                let asked = if host.core.role() == RoleName::Leader { 1 } else { usize::MAX };
                actions.extend(others.take(asked).map(|other| Action::Depart(at, other)));
            }
        }
        actions
    }

    /// The state after an action; none if nothing comes of it.
    pub fn after(&self, steps: &mut Steps, action: Action) -> Result<Option<World>, String> {
        let mut world = self.clone();
        let mut sent = match action {
            Action::Deliver(letter) => world.deliver(steps, letter)?,
            Action::Ask(at) => world.ask(steps, at.into())?,
            Action::Sync(at) => world.happen(steps, at.into(), Event::Sync)?,
            Action::PowerCut(at, kept) => {
                world.left.power_cut = None;
                world.happen(steps, at.into(), Event::PowerCut(kept))?
            }
            Action::Propose(at) => {
                world.left.requests -= 1;
                world.happen(steps, at.into(), Event::Propose(self.left.requests))?
            }
            Action::Promote(at) => {
                let slot = world.left.promotion.take().expect("there is one");
                world.happen(steps, at.into(), Event::Promote(slot))?
            }
            Action::Depart(at, other) => {
                world.left.departures -= 1;
                let sent = world.depart(steps, at.into(), other.into())?;
                let view = |world: &World| steps.host(world.members[usize::from(at)]).core.view();
                if view(&world) == view(self) {
                    return Ok(None);
                }
                sent
            }
        };
        for at in 0..REPLICAS {
            // Without a power cut to come, a slow disk does nothing that a slow network does not.
            while !world.may_crash(at) && steps.host(world.members[at]).queued() > 0 {
                sent.extend(world.happen(steps, at, Event::Sync)?);
            }
        }
        sent.retain(|letter| self.letters.binary_search(letter).is_err());
        if sent.is_empty() && world == *self {
            return Ok(None);
        }
        world.post(steps, sent);
        Ok(Some(world))
    }

    fn may_crash(&self, at: usize) -> bool {
        self.left.power_cut.map(usize::from) == Some(at)
    }

    /// These messages are under way as well; those that can change nothing any more are not.
    fn post(&mut self, steps: &mut Steps, sent: Vec<LetterId>) {
        let mut letters = std::mem::take(&mut self.letters);
        letters.extend(sent);
        letters.sort_unstable();
        letters.dedup();
        letters.retain(|letter| {
            let to = steps.to(*letter);
            steps.heeds(self.members[to], *letter, self.may_crash(to))
        });
        self.letters = letters;
    }

    fn step(&mut self, steps: &mut Steps, at: usize, step: Step) -> Sent {
        let (member, sent) = steps.take(self.members[at], step)?;
        self.members[at] = member;
        Ok(sent.to_vec())
    }

    fn happen(&mut self, steps: &mut Steps, at: usize, event: Event) -> Sent {
        self.step(steps, at, Step::Local(event))
    }

    fn deliver(&mut self, steps: &mut Steps, letter: LetterId) -> Sent {
        self.step(steps, steps.to(letter), Step::Receive(letter))
    }

    /// A question arrives, and so does its answer.
    fn converse(&mut self, steps: &mut Steps, question: LetterId) -> Sent {
        let mut sent = Vec::new();
        for answer in self.deliver(steps, question)? {
            sent.extend(self.deliver(steps, answer)?);
        }
        Ok(sent)
    }

    fn ask(&mut self, steps: &mut Steps, at: usize) -> Sent {
        steps.asked(self.members[at]).map_or(Ok(Vec::new()), |question| self.converse(steps, question))
    }

    /// One has not heard its leader for long, and asks another, whose connection to it broke.
    fn depart(&mut self, steps: &mut Steps, at: usize, other: usize) -> Sent {
        let mut sent = self.happen(steps, at, Event::Silence)?;
        let asks = |letter: &LetterId| {
            steps.to(*letter) == other && matches!(steps.letter(*letter).1.message, Message::PreCheck { .. })
        };
        if let Some(question) = sent.iter().copied().find(asks) {
            sent.extend(self.happen(steps, other, Event::Part)?);
            sent.extend(self.converse(steps, question)?);
        }
        Ok(sent)
    }

    /// The first rule that does not hold.
    pub fn violation(&self, steps: &Steps) -> Option<String> {
        let hosts: [&Host; REPLICAS] = self.members.map(|member| steps.host(member));
        if let Some(wrong) = hosts.iter().find_map(|host| host.wrong.clone()) {
            return Some(wrong);
        }
        for host in &hosts {
            for other in &hosts {
                if let Some((one, two)) = host.committed.iter().zip(&other.committed).find(|(one, two)| one != two) {
                    return Some(format!("{one} and {two} are committed"));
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
                if let Some(proposed) = earlier.into_iter().find(|it| lacks(it.block) && is_settled(it, host, &hosts)) {
                    return Some(format!("the leader of {view} lacks {}, which a majority has", proposed.block));
                }
            }
        }
        None
    }
}
