//! Drives a signed session by hand, and records what it does.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use lockstep_proof::{Check, Ed25519, Encoding, Frame, Receipt, Verifier};
use lockstep_session::signed::{
    FrameNumber, Hint, InvalidReceipt, Response, SignedAction, SignedOptions, SignedSession, Submission,
};
use lockstep_session::{Input, Micros, Options, Outcome, Target, Ticket};
use lockstep_types::Epoch;

use crate::service::{Service, key};

#[derive(Default)]
pub struct CountingVerifier(Ed25519, pub AtomicUsize);

impl Verifier for CountingVerifier {
    fn are_valid(&self, checks: &[Check]) -> bool {
        self.1.fetch_add(checks.len(), Ordering::Relaxed);
        self.0.are_valid(checks)
    }
}

pub struct Sent {
    pub target: Target,
    pub number: FrameNumber,
    pub frame: Frame,
    /// The time until which the replica waits for the receipt.
    pub expires_at: Micros,
}

pub struct Harness {
    pub service: Service,
    pub session: SignedSession,
    pub verifier: Arc<CountingVerifier>,
    pub now: Micros,
    pub outcomes: BTreeMap<u64, Outcome>,
    pub invalid: Vec<InvalidReceipt>,
    /// If it is set, requests for membership changes collect here and get no answer.
    pub questions: Option<Vec<(Target, FrameNumber, Epoch)>>,
    sent: VecDeque<Sent>,
    wake_at: Micros,
}

impl Harness {
    /// Returns a session that signs with the key of this seed, and has four targets.
    pub fn new(seed: u8) -> Self {
        let (service, verifier) = (Service::new(), Arc::new(CountingVerifier::default()));
        let options = SignedOptions::new(Options::new([7; 16]), [8; 32]);
        let session = SignedSession::new(&service.genesis, Arc::new(key(seed)), verifier.clone(), options);
        let (outcomes, invalid, questions, sent) = Default::default();
        let mut harness =
            Harness { service, session, verifier, now: 0, outcomes, invalid, questions, sent, wake_at: 0 };
        harness.step(Input::Targets((0..4).map(Target).collect()));
        harness
    }

    /// Executes write 0, which opens the session.
    pub fn opened(mut self) -> Self {
        self.write(0);
        self.serve_until(0);
        self
    }

    pub fn step(&mut self, input: Input) {
        let actions = self.session.step(self.now, input);
        self.record(actions);
    }

    pub fn submit(&mut self, ticket: u64, submission: Submission, timeout: Micros) {
        let actions = self.session.submit(self.now, Ticket(ticket), submission, self.now + timeout, false);
        self.record(actions);
    }

    pub fn write(&mut self, ticket: u64) {
        self.submit(ticket, write(), 10_000_000);
    }

    /// Lets time pass until the session sends a frame.
    pub fn next(&mut self) -> Sent {
        for _ in 0..100 {
            let actions = self.session.flush(self.now);
            self.record(actions);
            match self.sent.pop_front() {
                Some(sent) => return sent,
                None => self.wake(),
            }
        }
        panic!("the session sends nothing; outcomes: {:?}", self.outcomes);
    }

    /// Returns the frames that the session sends now.
    pub fn take_sent(&mut self) -> Vec<Sent> {
        let actions = self.session.flush(self.now);
        self.record(actions);
        self.sent.drain(..).collect()
    }

    pub fn wake(&mut self) {
        self.now = self.now.max(self.wake_at);
        self.step(Input::Tick);
    }

    pub fn receive(&mut self, target: Target, response: Response) {
        let actions = self.session.receive(self.now, target, response);
        self.record(actions);
    }

    pub fn hint(&mut self, sent: &Sent, hint: Hint) {
        self.receive(sent.target, Response::Hint(sent.number, hint));
    }

    pub fn show(&mut self, sent: &Sent, receipt: &Receipt) {
        self.receive(sent.target, Response::Receipt(sent.number, receipt.encode()));
    }

    /// Executes a frame without answering it.
    pub fn execute(&mut self, sent: &Sent) -> Receipt {
        self.service.execute(&sent.frame).remove(0)
    }

    /// Executes and answers a frame.
    pub fn serve(&mut self, sent: &Sent) {
        let receipt = self.execute(sent);
        self.show(sent, &receipt);
    }

    /// Behaves like correct replicas until the ticket completes.
    pub fn serve_until(&mut self, ticket: u64) -> Outcome {
        while !self.outcomes.contains_key(&ticket) {
            let sent = self.next();
            self.serve(&sent);
        }
        self.outcomes.remove(&ticket).unwrap()
    }

    fn record(&mut self, actions: Vec<SignedAction>) {
        for action in actions {
            match action {
                SignedAction::Send { target, number, timeout, frame } => {
                    self.sent.push_back(Sent { target, number, frame, expires_at: self.now + timeout });
                }
                SignedAction::FetchEpochs { target, number, epoch } => match &mut self.questions {
                    Some(questions) => questions.push((target, number, epoch)),
                    None => self.receive(target, Response::Epochs(number, Some(self.service.epochs(epoch)))),
                },
                SignedAction::Complete { ticket, outcome, .. } => {
                    assert_eq!(self.outcomes.insert(ticket.0, outcome), None, "{ticket} completed twice");
                }
                SignedAction::Invalid { error, .. } => self.invalid.push(error),
                SignedAction::WakeAt(at) => self.wake_at = at,
                SignedAction::Closed => {}
            }
        }
    }
}

pub fn write() -> Submission {
    Submission::Write { body: Bytes::from_static(b"add"), key: None }
}

pub fn committed(count: u64) -> Outcome {
    Outcome::Committed { reply: count.to_string().into() }
}
