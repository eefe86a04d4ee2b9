//! Runs a queue against a model of the service, in simulated time.

use lockstep_api::resource::Destination;
use lockstep_types::LogTime;
use lockstep_types::outbox::{BODY_BYTES_MAX, DeliveryKey, HttpRequest, HttpResponse, Stream};

use super::*;

struct World {
    queue: Queue,
    now: Instant,
    /// The messages that the service offers. A message's id is its ticket.
    ready: BTreeSet<Ticket>,
    attempts: Vec<Ticket>,
    answers: BTreeMap<Ticket, Result<u16, String>>,
}

fn ok() -> Outcome {
    Outcome::Final(Ok(HttpResponse::new(200, vec![], "")))
}

fn failed(may_be_running: bool) -> Outcome {
    Outcome::Retry(Setback { cause: "down".to_owned(), retry_after: None, may_be_running })
}

impl World {
    fn new(messages: u64) -> Self {
        let (policy, now) = (Policy::of(&Destination::new("a", "http://127.0.0.1")).unwrap(), Instant::now());
        let ready = (1..=messages).collect();
        World { queue: Queue::new(policy, now), now, ready, attempts: Vec::new(), answers: BTreeMap::new() }
    }

    fn send(&mut self, ticket: Ticket) {
        self.ready.insert(ticket);
        self.queue.wake();
    }

    fn page(&self, fetch: Fetch) -> Vec<(Ticket, Message)> {
        let message = |id| {
            let request = HttpRequest::new("POST", "", vec![], "");
            Message::new("a".to_owned(), DeliveryKey::new(Stream::default(), id, None), LogTime::default(), request)
        };
        self.ready.range(fetch.after + 1..).take(fetch.limit).map(|id| (*id, message(*id))).collect()
    }

    /// Fetches, and starts every attempt that may start.
    fn start(&mut self) -> Vec<Attempt> {
        while let Some(fetch) = self.queue.next_fetch(self.now) {
            self.queue.fetched(fetch, self.page(fetch), false, self.now);
        }
        std::iter::from_fn(|| self.queue.next_attempt(self.now)).collect()
    }

    fn finish(&mut self, attempt: Attempt, outcome: Outcome) {
        self.attempts.push(attempt.ticket);
        self.queue.finish(attempt, outcome, self.now, 0.0);
        let Some(report) = self.queue.next_report() else { return };
        for (ticket, answer) in &report {
            assert!(self.ready.remove(ticket), "message {ticket} was no longer offered");
            self.answers.insert(*ticket, answer.result.clone().map(|response| response.status));
        }
        self.queue.reported(report, &[true]);
    }

    fn run(&mut self, seconds: u64, destination: impl Fn(Ticket) -> Outcome) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            let attempts = self.start();
            if attempts.is_empty() {
                self.now = self.queue.deadline(self.now).unwrap_or(end).min(end);
            }
            for attempt in attempts {
                let outcome = destination(attempt.ticket);
                self.finish(attempt, outcome);
            }
        }
    }
}

#[test]
fn healthy_destination_gets_each_message_once() {
    let mut world = World::new(1000);
    world.run(1, |_| ok());
    assert_eq!(world.attempts, Vec::from_iter(1..=1000));
    assert!(world.ready.is_empty() && world.queue.records.is_empty());
}

#[test]
fn message_backs_off_until_its_last_attempt() {
    let mut world = World::new(1);
    world.queue.policy.max_attempts = Some(4);
    world.run(7, |_| failed(false));
    assert_eq!(world.attempts.len(), 3);
    world.run(1, |_| failed(false));
    assert_eq!(world.answers[&1], Err("gave up after attempt 4: down".to_owned()));
}

#[test]
fn down_destination_is_spared_and_catches_up_at_once() {
    let mut world = World::new(5000);
    world.run(10, |_| failed(false));
    assert!((600..=64 * 11).contains(&world.attempts.len()), "{}", world.attempts.len());
    world.run(10, |_| ok());
    assert_eq!(world.answers.len(), 5000);
}

#[test]
fn more_failing_messages_than_records_neither_starve_others_nor_get_lost() {
    let last = WAITING_MAX as u64 + 3000;
    let mut world = World::new(last);
    world.run(700, |ticket| if ticket == last { ok() } else { failed(false) });
    assert_eq!(world.answers, BTreeMap::from([(last, Ok(200))]));
    assert!(world.queue.records.len() <= WAITING_MAX + 5 * PREFETCH);
    world.run(301, |_| ok());
    assert!(world.ready.is_empty());
}

#[test]
fn hanging_retries_leave_connections_for_new_messages() {
    let mut world = World::new(200);
    world.run(1, |ticket| if ticket % 2 == 0 { ok() } else { failed(true) });
    assert_eq!(world.start().len(), 32);
    world.send(201);
    assert_eq!(world.start()[0].ticket, 201);
}

#[test]
fn withdrawn_messages_are_not_sent_until_they_return() {
    let mut world = World::new(100);
    world.run(1, |_| failed(false));
    let (withdrawn, attempts) = (std::mem::take(&mut world.ready), world.attempts.len());
    world.queue.rescan(world.now);
    world.run(600, |_| ok());
    assert!(world.attempts.len() == attempts && world.queue.records.is_empty());
    world.ready = withdrawn;
    world.queue.rescan(world.now);
    world.run(2, |_| ok());
    assert_eq!(world.answers.len(), 100);
}

#[test]
fn page_from_before_a_report_causes_no_second_attempt() {
    let mut world = World::new(1);
    let attempt = world.start().remove(0);
    world.queue.rescan(world.now);
    let fetch = world.queue.next_fetch(world.now).unwrap();
    let page = world.page(fetch);
    world.finish(attempt, ok());
    world.queue.fetched(fetch, page, false, world.now);
    assert!(world.start().is_empty());
}

#[test]
fn conflict_is_an_answer_only_if_no_earlier_attempt_can_be_running() {
    // Another worker may have sent message 1. Message 2 times out, and message 3 cannot connect.
    let mut world = World::new(1);
    world.run(1, |_| failed(false));
    (2..=3).for_each(|ticket| world.send(ticket));
    world.run(1, |ticket| failed(ticket == 2));
    world.run(600, |_| Outcome::Conflict(HttpResponse::new(409, vec![], "")));
    assert_eq!([1, 2, 3].map(|ticket| world.answers[&ticket].clone().ok()), [None, None, Some(409)]);
}

#[test]
fn conflict_with_another_worker_is_not_an_answer() {
    let mut world = World::new(0);
    world.run(1, |_| ok());
    world.send(1);
    world.run(5, |_| Outcome::Conflict(HttpResponse::new(409, vec![], "")));
    world.run(600, |_| ok());
    assert_eq!(world.answers[&1], Ok(200));
}

#[test]
fn conflict_is_an_answer_even_if_only_one_attempt_is_allowed() {
    let mut world = World::new(0);
    world.queue.policy.max_attempts = Some(1);
    world.run(1, |_| ok());
    world.send(1);
    world.run(600, |_| Outcome::Conflict(HttpResponse::new(409, vec![], "")));
    assert_eq!(world.answers[&1], Ok(409));
}

#[test]
fn unreported_answers_are_kept_and_stop_further_attempts() {
    let mut world = World::new(1000);
    let large = Outcome::Final(Ok(HttpResponse::new(200, vec![], vec![0; BODY_BYTES_MAX])));
    for attempt in world.start() {
        world.queue.finish(attempt, large.clone(), world.now, 0.0);
    }
    assert!(world.start().is_empty());
    let report = world.queue.next_report().unwrap();
    assert_eq!(report.len(), 2);
    world.queue.reported(report, &[false, true]);
    assert_eq!((world.queue.answers.len(), world.queue.answers.back().unwrap().0), (63, 1));
}
