//! Tests of a session whose leader is silent or slow, in simulated time.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_session::{
    Action, Answer, AttemptId, Input, Micros, Operation, Options, Outcome, Refusal, RefusalKind, Session, Target,
    Ticket,
};
use lockstep_types::{Command, Height, Outcome as LogOutcome, SessionId};

const MILLISECOND: Micros = 1_000;
const SECOND: Micros = 1_000_000;
const LEADER: Target = Target(0);

/// The behaviour of the replicas. It maps the target and the time of an attempt to the time of its answer.
type Service = Box<dyn Fn(Target, Micros) -> Option<Micros>>;

/// Callers that each submit the next request when the previous one completes.
struct World {
    session: Session,
    now: Micros,
    wake_at: Option<Micros>,
    service: Service,
    is_overloaded: bool,
    reads: bool,
    body: Bytes,
    timeout: Micros,
    answers: BTreeMap<(Micros, AttemptId), Answer>,
    tickets: u64,
    /// The target of each attempt.
    sent: Vec<Target>,
    /// The time of each commit.
    committed: Vec<Micros>,
}

impl World {
    /// Returns a world with `callers` that have used a fast leader for a second.
    fn new(replicas: u32, callers: usize, reads: bool, timeout: Micros) -> Self {
        let mut world = World {
            session: Session::new(Options::new([9; 16])),
            now: 0,
            wake_at: None,
            service: Box::new(|_, now| Some(now + MILLISECOND)),
            is_overloaded: false,
            reads,
            body: Bytes::new(),
            timeout,
            answers: BTreeMap::new(),
            tickets: 0,
            sent: Vec::new(),
            committed: Vec::new(),
        };
        world.step(Input::Targets((0..replicas).map(Target).collect()));
        world.step(Input::Prefer { target: LEADER });
        (0..callers).for_each(|_| world.submit());
        world.run_until(SECOND);
        assert!(world.sent.iter().all(|target| *target == LEADER));
        world.sent.clear();
        world.committed.clear();
        world
    }

    fn submit(&mut self) {
        self.tickets += 1;
        let (ticket, body, deadline) = (Ticket(self.tickets), self.body.clone(), self.now + self.timeout);
        self.step(match self.reads {
            true => Input::SubmitRead { ticket, body, deadline },
            false => Input::Submit { ticket, body, deadline },
        });
    }

    fn step(&mut self, input: Input) {
        let mut completed = 0;
        for action in self.session.step(self.now, input) {
            match action {
                Action::Send { target, id, operation, .. } => {
                    self.sent.push(target);
                    let answer = self.answer(&operation);
                    self.answers.extend((self.service)(target, self.now).map(|at| ((at, id), answer)));
                }
                Action::Complete { outcome, .. } => {
                    self.committed.extend(matches!(outcome, Outcome::Committed { .. }).then_some(self.now));
                    completed += 1;
                }
                Action::WakeAt(at) => self.wake_at = Some(at),
                Action::Closed => {}
            }
        }
        (0..completed).for_each(|_| self.submit());
    }

    fn answer(&self, operation: &Operation) -> Answer {
        match operation {
            _ if self.is_overloaded => {
                Answer::Refused(Refusal { kind: RefusalKind::Overloaded, never_proposed: true, leader: None })
            }
            Operation::Command(Command::OpenSession { .. }) => {
                Answer::Outcome(LogOutcome::SessionOpened { session: SessionId { height: Height::new(1), index: 0 } })
            }
            _ => Answer::Outcome(LogOutcome::Replied { reply: Bytes::new() }),
        }
    }

    fn run_until(&mut self, end: Micros) {
        loop {
            let answer_at = self.answers.first_key_value().map(|((at, _), _)| *at);
            let Some(at) = answer_at.into_iter().chain(self.wake_at).min().filter(|at| *at <= end) else { return };
            self.now = at;
            if answer_at == Some(at) {
                let ((_, id), answer) = self.answers.pop_first().unwrap();
                self.step(Input::Answered { id, answer });
            } else {
                self.wake_at = None;
                self.step(Input::Tick);
            }
        }
    }

    /// Makes these replicas stop answering permanently. The others answer from `elected` on.
    fn silence(&mut self, silent: &'static [u32], elected: Micros) {
        self.answers.clear();
        self.service =
            Box::new(move |target, now| (!silent.contains(&target.0)).then_some(elected.max(now + MILLISECOND)));
    }

    fn sent_to_others(&self) -> usize {
        self.sent.iter().filter(|target| **target != LEADER).count()
    }
}

#[test]
fn requests_resume_as_soon_as_a_silent_leader_is_replaced() {
    let elected = SECOND + 520 * MILLISECOND;
    for reads in [false, true] {
        // Deadlines that are shorter than the attempt timeout must not hide the silence.
        for timeout in [200 * MILLISECOND, 700 * MILLISECOND, 10 * SECOND] {
            let mut world = World::new(3, 8, reads, timeout);
            world.silence(&[0], elected);
            world.run_until(elected + 10 * MILLISECOND);
            let count = world.committed.len();
            assert!(count >= 8, "{count} commits with reads: {reads}, timeout: {timeout}");
            assert_ne!(world.session.target(), Some(LEADER));
        }
    }
}

#[test]
fn second_hedge_bypasses_another_silent_replica() {
    for silent in [&[0, 1], &[0, 2], &[0, 3], &[0, 4]] {
        let (mut world, elected) = (World::new(5, 8, false, 10 * SECOND), SECOND + 520 * MILLISECOND);
        world.silence(silent, elected);
        world.run_until(elected);
        assert_eq!(world.committed, [elected], "{silent:?} are silent");
    }
}

#[test]
fn stale_hint_does_not_lead_back_to_the_silent_replica() {
    let mut world = World::new(3, 1, false, 10 * SECOND);
    world.silence(&[0], 0);
    world.run_until(SECOND + 300 * MILLISECOND);
    world.step(Input::Prefer { target: LEADER });
    assert_ne!(world.session.target(), Some(LEADER));
}

#[test]
fn stalled_service_gets_one_copy_for_each_other_replica() {
    let mut world = World::new(3, 32, false, 10 * SECOND);
    world.service = Box::new(|_, now| Some((now + MILLISECOND).max(SECOND + 900 * MILLISECOND)));
    world.run_until(2 * SECOND);
    assert_eq!((world.sent_to_others(), world.session.target()), (2, Some(LEADER)));
}

#[test]
fn slow_service_gets_copies_only_until_its_latency_is_known() {
    let mut world = World::new(3, 1, false, 10 * SECOND);
    world.service = Box::new(|_, now| Some(now + 400 * MILLISECOND));
    world.run_until(60 * SECOND);
    assert!(world.committed.len() > 100);
    assert_eq!((world.sent_to_others(), world.session.target()), (1, Some(LEADER)));
}

#[test]
fn overloaded_replica_causes_no_copies() {
    let mut world = World::new(3, 8, false, 10 * SECOND);
    world.is_overloaded = true;
    world.run_until(9 * SECOND);
    assert!(world.sent.len() > 80);
    assert_eq!(world.sent_to_others(), 0);
}

#[test]
fn read_after_a_long_pause_is_not_hedged_for_an_old_silence() {
    let mut session = Session::new(Options::new([9; 16]));
    session.step(0, Input::Targets((0..3).map(Target).collect()));
    for (ticket, now) in [(1, 0), (2, 60 * SECOND)] {
        let deadline = now + 100 * MILLISECOND;
        let actions = session.step(now, Input::SubmitRead { ticket: Ticket(ticket), body: Bytes::new(), deadline });
        assert_eq!(actions.iter().filter(|action| matches!(action, Action::Send { .. })).count(), 1);
        session.step(deadline, Input::Tick);
    }
}

#[test]
fn large_write_is_sent_once_on_a_slow_link() {
    let mut world = World::new(3, 1, false, 10 * SECOND);
    (world.body, world.service) = (vec![0; 1_000_000].into(), Box::new(|_, now| Some(now + 3 * SECOND)));
    world.run_until(30 * SECOND);
    assert_eq!((world.sent, world.committed.len()), (vec![LEADER; 10], 10));
}

#[test]
fn large_write_leaves_a_silent_leader_soon_on_a_fast_link() {
    let mut world = World::new(3, 1, false, 10 * SECOND);
    world.body = vec![0; 1_000_000].into();
    world.run_until(2 * SECOND);
    world.service = Box::new(|target, now| (target != LEADER).then_some(now + MILLISECOND));
    world.run_until(2 * SECOND + 300 * MILLISECOND);
    assert!(world.committed.last() > Some(&(2 * SECOND + 250 * MILLISECOND)));
}
