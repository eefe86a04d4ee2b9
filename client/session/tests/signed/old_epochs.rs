//! A session that knows only an earlier epoch, against faulty replicas that have keys of that epoch and answer first.

use std::collections::BTreeSet;

use lockstep_proof::{Encoding, ProofError, Request, Signer};
use lockstep_session::signed::{Hint, Obstacle, Response, Submission};
use lockstep_session::{Input, Micros, Outcome, Rejection, Target};
use lockstep_types::{Change, Epoch, Slot};

use crate::harness::{Harness, Sent, committed};
use crate::service::{ADMIN, CLIENT, Service, key, signatures};
use crate::{attest, read, reply};

const SECOND: Micros = 1_000_000;
const UNANSWERED: Outcome = Outcome::Rejected { reason: Rejection::Unanswered };

/// How an endpoint behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    /// It is correct, and answers after this delay.
    Correct(Micros),
    /// It runs release 0.1.1: its receipts have its own signature and one other.
    Released,
    /// It reports the false history at once, and signs false replies for the last epoch of that with these keys.
    Forger(&'static [u8]),
    /// It reports the false history, and calls the client's key unauthorized.
    Doubter,
    Silent,
}
use Endpoint::{Correct, Doubter, Forger, Released, Silent};

const FAR: Endpoint = Correct(SECOND / 5);

struct Network {
    harness: Harness,
    /// The history that the faulty endpoints report.
    pretence: Service,
    responses: Vec<(Micros, Target, Response)>,
    /// The targets that have been asked for their membership changes.
    asked: BTreeSet<u32>,
    ticket: u64,
}

impl Network {
    fn new(seed: u8) -> Self {
        let mut harness = Harness::new(seed);
        harness.questions = Some(Vec::new());
        Network { harness, pretence: Service::new(), responses: Vec::new(), asked: BTreeSet::new(), ticket: 0 }
    }

    /// Reads through these endpoints, and returns the outcome and its latency. The first endpoint connects first.
    fn read(&mut self, endpoints: &[Endpoint]) -> (Outcome, Micros) {
        let start = self.harness.now;
        if self.ticket == 0 {
            self.connect(1, endpoints.len() - 1);
        }
        self.ticket += 1;
        self.harness.submit(self.ticket, read(), 10 * SECOND);
        loop {
            self.exchange(endpoints);
            if let Some(outcome) = self.harness.outcomes.remove(&self.ticket) {
                return (outcome, self.harness.now - start);
            }
            self.harness.now += SECOND / 50;
            self.connect(endpoints.len(), 0);
        }
    }

    /// Returns a session that has had a reply, and whose four endpoints have announced the first epoch.
    fn announced() -> Self {
        let mut network = Network::new(ADMIN);
        assert_eq!(network.read(&[Correct(0); 4]).0, committed(0));
        (0..4).for_each(|target| network.harness.receive(Target(target), Response::Announced(Epoch::FIRST)));
        network
    }

    /// Reads for two seconds, and returns the targets that were asked meanwhile.
    fn keep_busy(&mut self, endpoints: &[Endpoint]) -> Vec<u32> {
        self.asked.clear();
        let end = self.harness.now + 2 * SECOND;
        while self.harness.now < end {
            self.harness.now += SECOND / 4;
            self.read(endpoints);
        }
        self.asked.iter().copied().collect()
    }

    /// Replaces a voter, while the faulty endpoints invent a longer history.
    fn fork(&mut self) {
        self.harness.service.replace_voter();
        for seed in [50, 51] {
            self.pretence.change(Change::AddStandby { replica: key(seed).public_key().replica_id() });
            self.pretence.change(Change::Remove { slot: Slot::new(u32::from(seed) - 45) });
        }
    }

    fn connect(&mut self, connected: usize, untried: usize) {
        self.harness.session.set_untried(untried);
        self.harness.session.set_connecting(untried > 0);
        self.harness.step(Input::Targets((0..connected as u32).map(Target).collect()));
    }

    fn exchange(&mut self, endpoints: &[Endpoint]) {
        let (now, mut responses) = (self.harness.now, Vec::new());
        for sent in self.harness.take_sent() {
            responses.push((sent.target, self.answer(endpoints[sent.target.0 as usize], &sent)));
        }
        for (target, number, epoch) in self.harness.questions.replace(Vec::new()).unwrap() {
            self.asked.insert(target.0);
            let lies = matches!(endpoints[target.0 as usize], Forger(_) | Doubter);
            let service = if lies { &self.pretence } else { &self.harness.service };
            responses.push((target, Response::Epochs(number, Some(service.epochs(epoch)))));
        }
        for (target, response) in responses {
            match endpoints[target.0 as usize] {
                Silent => {}
                Correct(delay) => self.responses.push((now + delay, target, response)),
                Released | Forger(_) | Doubter => self.responses.push((now, target, response)),
            }
        }
        for (_, target, response) in self.responses.extract_if(.., |(at, ..)| *at <= now) {
            self.harness.receive(target, response);
        }
    }

    fn answer(&mut self, endpoint: Endpoint, sent: &Sent) -> Response {
        let (service, mut receipt) = (self.pretence.genesis.service, self.harness.execute(sent));
        match endpoint {
            Correct(_) | Silent => {}
            Released => {
                receipt.signatures = signatures(service, receipt.statement, &[1, 2.max(sent.target.0 as u8 + 1)])
            }
            Forger(keys) => {
                receipt = attest(service, &[sent], self.pretence.history.newest().epoch(), reply("false")).remove(0);
                receipt.signatures = signatures(service, receipt.statement, keys);
            }
            Doubter => return Response::Hint(sent.number, Hint::Unauthorized),
        }
        Response::Receipt(sent.number, receipt.encode())
    }
}

#[test]
fn fewer_old_keys_than_a_quorum_deceive_no_session_even_through_its_only_endpoint() {
    let changes: [fn(&mut Service); 2] = [|service| service.grow_to(7), Service::replace_voter];
    for (change, was_idle) in changes.into_iter().flat_map(|change| [(change, false), (change, true)]) {
        let mut network = Network::new(ADMIN);
        if was_idle {
            assert_eq!(network.read(&[Correct(0)]), (committed(0), 0));
        }
        change(&mut network.harness.service);
        assert_eq!(network.read(&[Forger(&[1, 2])]).0, UNANSWERED);
        assert_eq!(network.read(&[FAR]).0, committed(0), "a load balancer leads to a correct replica");
    }
}

#[test]
fn one_correct_endpoint_defeats_any_number_of_old_keys() {
    let (forger, slow) = (Forger(&[1, 2, 3]), Correct(SECOND));
    let all = [forger, forger, forger, slow, slow, slow, slow, slow, slow, slow];
    for endpoints in [&[forger, forger, forger, FAR][..], &all] {
        for was_idle in [false, true] {
            let mut network = Network::new(ADMIN);
            if was_idle {
                assert_eq!(network.read(&vec![Correct(0); endpoints.len()]).0, committed(0));
                network.harness.now += 3 * SECOND;
            }
            network.harness.service.grow_to(10);
            assert_eq!(network.read(endpoints).0, committed(0), "{endpoints:?}, idle: {was_idle}");
        }
    }
}

#[test]
fn busy_session_asks_only_replicas_that_do_not_announce_on_their_current_connection() {
    let mut network = Network::announced();
    assert!(network.keep_busy(&[Correct(0); 4]).is_empty());
    network.harness.step(Input::Disconnected { target: Target(2), unsent: Vec::new() });
    network.connect(3, 0);
    network.connect(4, 0);
    assert_eq!(network.keep_busy(&[Correct(0); 4]), [2, 3]);
}

#[test]
fn one_announcement_defeats_any_number_of_old_keys() {
    let (mut network, forger) = (Network::announced(), Forger(&[1, 2, 3]));
    let endpoints = [forger, forger, forger, Correct(0)];
    network.harness.service.grow_to(10);
    network.harness.receive(Target(3), Response::Announced(network.harness.service.history.newest().epoch()));
    assert_eq!(network.keep_busy(&endpoints), [0, 1, 2, 3], "a change causes a full survey");
    assert_eq!(network.read(&endpoints).0, committed(0));
    assert!(network.keep_busy(&endpoints).is_empty());
}

#[test]
fn news_causes_one_question_at_once_however_often_it_is_repeated() {
    let mut network = Network::announced();
    let asked = [5, 0, 6, 7].map(|epoch| {
        network.harness.receive(Target(3), Response::Announced(Epoch::new(epoch)));
        network.asked.clear();
        network.exchange(&[Correct(0); 4]);
        network.asked.len()
    });
    assert_eq!(asked, [1, 0, 0, 0]);
}

#[test]
fn lost_announcement_hides_a_change_for_at_most_twelve_seconds() {
    let (mut network, forger) = (Network::announced(), Forger(&[1, 2, 3]));
    let endpoints = [forger, forger, forger, Correct(0)];
    network.harness.service.grow_to(10);
    while network.harness.now < 11 * SECOND {
        network.keep_busy(&endpoints);
    }
    assert_eq!(network.read(&endpoints).0, committed(0));
}

#[test]
fn idle_session_does_not_rely_on_announcements() {
    let (mut network, forger) = (Network::announced(), Forger(&[1, 2, 3]));
    network.keep_busy(&[Correct(0); 4]);
    network.harness.service.grow_to(10);
    network.harness.now += 2 * SECOND;
    assert_eq!(network.read(&[forger, forger, forger, FAR]).0, committed(0));
}

#[test]
fn false_announcement_delays_no_reply() {
    let (mut network, endpoints) = (Network::announced(), [Correct(0), Correct(0), Correct(0), Silent]);
    network.harness.receive(Target(3), Response::Announced(Epoch::new(u64::MAX)));
    assert_eq!(network.keep_busy(&endpoints), [3]);
    assert_eq!(network.read(&endpoints), (committed(0), 0));
}

#[test]
fn removed_voters_cannot_pretend_that_the_service_has_not_shrunk() {
    let (mut network, forger) = (Network::new(ADMIN), Forger(&[1, 2, 3]));
    network.pretence.grow_to(7);
    network.harness.service.grow_to(7);
    (1..=3).for_each(|slot| network.harness.service.change(Change::Remove { slot: Slot::new(slot) }));
    assert_eq!(network.read(&[forger; 3]).0, UNANSWERED);
    assert_eq!(network.read(&[forger, forger, forger, FAR]).0, committed(0));
}

#[test]
fn invented_history_stops_a_new_session_but_not_one_that_knows_better() {
    for knows_better in [false, true] {
        let (mut network, forger) = (Network::new(ADMIN), Forger(&[1, 2, 3]));
        network.fork();
        if knows_better {
            network.harness.session = network.harness.session.with_history(network.harness.service.history.clone());
        }
        let (outcome, latency) = network.read(&[forger, FAR, FAR, FAR]);
        let session = &network.harness.session;
        assert_eq!(outcome, if knows_better { committed(0) } else { UNANSWERED });
        assert!(latency < SECOND);
        assert_eq!(matches!(session.obstacle(), Some(Obstacle::Fork(ProofError::Fork { .. }))), !knows_better);
        assert_eq!(session.settled_history().is_some(), knows_better);
    }
}

#[test]
fn invented_history_stops_a_busy_session_that_has_not_heard_of_the_true_one() {
    let mut network = Network::announced();
    network.fork();
    assert_eq!(network.read(&[Forger(&[1, 2, 3]), FAR, FAR, FAR]).0, UNANSWERED);
    assert!(matches!(network.harness.session.obstacle(), Some(Obstacle::Fork(_))));
    assert!(network.harness.session.settled_history().is_none());
}

#[test]
fn silent_endpoint_delays_one_reply_after_a_change() {
    let (mut network, endpoints) = (Network::announced(), [Correct(0), Correct(0), Correct(0), Silent]);
    network.harness.service.replace_voter();
    let (outcome, latency) = network.read(&endpoints);
    assert!(outcome == committed(0) && latency < SECOND * 6 / 10, "{outcome:?} after {latency}");
    assert_eq!(network.read(&endpoints), (committed(0), 0));
    assert_eq!(network.harness.session.settled_history().unwrap().newest(), network.harness.service.history.newest());
}

#[test]
fn silent_endpoints_delay_only_the_first_reply() {
    let correct = Correct(0);
    for (endpoints, wait) in
        [([correct, correct, correct, Silent], SECOND / 2), ([correct, Silent, Silent, Silent], 2 * SECOND)]
    {
        let mut network = Network::new(ADMIN);
        assert_eq!(network.read(&endpoints), (committed(0), wait));
        for _ in 0..40 {
            network.harness.now += SECOND / 4;
            assert_eq!(network.read(&endpoints), (committed(0), 0));
        }
    }
}

#[test]
fn session_wakes_up_when_the_wait_for_its_endpoints_ends() {
    let mut network = Network::new(ADMIN);
    network.connect(3, 1);
    network.harness.submit(1, read(), 10 * SECOND);
    (0..2).for_each(|_| network.exchange(&[Correct(0); 3]));
    assert_eq!(network.harness.session.obstacle(), Some(Obstacle::Surveying));
    network.harness.wake();
    network.harness.take_sent();
    assert_eq!((network.harness.now, &network.harness.outcomes[&1]), (SECOND / 2, &committed(0)));
}

#[test]
fn replicas_of_the_previous_release_confirm_each_receipt_together() {
    let mut network = Network::new(ADMIN);
    assert_eq!(network.read(&[Released, Released, Released, Silent]).0, committed(0));
    assert_eq!(network.read(&[Released, Released, Silent, Silent]).0, UNANSWERED, "earlier signatures do not count");
}

#[test]
fn certificate_of_a_membership_change_confirms_its_receipt() {
    let mut network = Network::new(ADMIN);
    let change = Change::AddStandby { replica: key(5).public_key().replica_id() };
    let request = Request::ChangeMembers { change, epoch: Epoch::FIRST };
    network.harness.submit(1, Submission::Admin { request, sequence: 1 }, SECOND);
    (0..2).for_each(|_| network.exchange(&[Released; 4]));
    assert!(matches!(network.harness.outcomes[&1], Outcome::Committed { .. }));
}

#[test]
fn f_faulty_voters_of_a_grown_service_cannot_call_the_key_unauthorized() {
    let mut network = Network::new(CLIENT);
    network.harness.service.admin(Request::AddClientKey(key(CLIENT).public_key()));
    network.harness.service.grow_to(7);
    network.connect(2, 5);
    network.harness.submit(1, read(), 10 * SECOND);
    for _ in 0..10 {
        network.exchange(&[Doubter; 2]);
        network.harness.now += SECOND / 10;
        network.harness.step(Input::Tick);
    }
    assert!(network.harness.outcomes.is_empty());
    assert_eq!(network.harness.session.history().newest().epoch(), Epoch::FIRST);
}
