//! Runs a queue against a model of the service, in simulated time. The simulator runs it against the real one.

use lockstep_types::LogTime;
use lockstep_types::attempt::{Effect, Event, Reply, Report};
use lockstep_types::outbox::{BODY_BYTES_MAX, DeliveryKey, HttpRequest, HttpResponse, Stream};

use super::scan::{PREFETCH, WAITING_MAX};
use super::*;
use crate::{Batch, Outcome, Replies, Setback};

/// What the service knows about a message.
#[derive(Default)]
struct Known {
    last: AttemptId,
    count: u32,
    running: Option<Instant>,
    uncertain_since: Option<Instant>,
    key_form: u32,
}

struct World {
    queue: Queue,
    start: Instant,
    now: Instant,
    is_recorded: bool,
    /// The messages that the service offers. A message's id is its ticket.
    ready: BTreeMap<Ticket, Known>,
    attempts: Vec<Ticket>,
    answers: BTreeMap<Ticket, Result<u16, String>>,
}

fn status(status: u16) -> Outcome {
    Outcome::of(HttpResponse::new(status, vec![], ""), &Policy::default(), std::time::UNIX_EPOCH)
}

fn ok() -> Outcome {
    status(200)
}

fn failed(may_have_acted: bool) -> Outcome {
    Outcome::Retry(Setback::new("down", may_have_acted))
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl World {
    fn new(messages: u64) -> Self {
        let (now, ready) = (Instant::now(), (1..=messages).map(|id| (id, Known::default())).collect());
        let queue = Queue::new(Policy::default(), 0, now);
        World { queue, start: now, now, is_recorded: true, ready, attempts: Vec::new(), answers: BTreeMap::new() }
    }

    fn restart(&mut self) {
        self.queue = Queue::new(self.queue.policy.clone(), self.queue.nonce + (1 << 32), self.now);
    }

    fn send(&mut self, ticket: Ticket) {
        self.ready.insert(ticket, Known::default());
        self.queue.wake();
    }

    fn page(&self, fetch: Fetch) -> Vec<(Ticket, Message)> {
        let message = |id| {
            let request = HttpRequest::new("POST", "", vec![], "");
            Message::new("a".to_owned(), DeliveryKey::new(Stream::default(), id, None), LogTime::default(), request)
        };
        self.ready.range(fetch.after + 1..).take(fetch.limit).map(|(id, _)| (*id, message(*id))).collect()
    }

    fn reply(&mut self, report: &Report) -> Reply {
        let Some(known) = self.ready.get_mut(&report.key.id) else { return Reply::Done };
        let Event::End(effect, _) = report.event else {
            if report.attempt != known.last {
                if report.attempt.number != known.last.number + 1 {
                    return Reply::Pending { number: known.last.number, is_busy: known.running.is_some() };
                }
                known.uncertain_since = known.uncertain_since.or(known.running.replace(self.now));
                (known.last, known.count) = (report.attempt, known.count + 1);
            }
            let uncertain_for_ms = known.uncertain_since.map(|since| (self.now - since).as_millis() as u64);
            known.key_form = uncertain_for_ms.map_or(self.queue.policy.key_form, |_| known.key_form);
            let is_key_changed = known.key_form != self.queue.policy.key_form;
            return Reply::Granted { count: known.count, uncertain_for_ms, is_key_changed };
        };
        if let Some(answer) = report.answer(known.count, known.uncertain_since.is_some()) {
            self.answers.insert(report.key.id, answer.result.map(|response| response.status));
            self.ready.remove(&report.key.id);
            return Reply::Done;
        }
        known.count -= u32::from(effect == Effect::Skipped);
        known.uncertain_since = known.uncertain_since.or(known.running.take().filter(|_| effect.may_have_acted()));
        Reply::Pending { number: known.last.number, is_busy: false }
    }

    fn exchange(&mut self, may_begin: bool) {
        while let Some(batch) = self.queue.next_batch(may_begin, self.now) {
            let replies = if self.is_recorded {
                Replies::Recorded(batch.reports().iter().map(|report| self.reply(report)).collect())
            } else {
                for answer in batch.answers() {
                    self.ready.remove(&answer.key.id);
                    self.answers.insert(answer.key.id, answer.result.map(|response| response.status));
                }
                let time = LogTime::from_millis((self.now - self.start).as_millis() as u64);
                Replies::Unrecorded(vec![true; batch.answers().len()], time)
            };
            self.queue.reported(batch, replies, self.now);
        }
    }

    fn fetch(&mut self) {
        while let Some(fetch) = self.queue.next_fetch(self.now) {
            self.queue.fetched(fetch, self.page(fetch), false, self.now);
        }
    }

    /// Fetches, and starts every attempt that may start.
    fn start(&mut self) -> Vec<Attempt> {
        self.fetch();
        self.exchange(true);
        let granted = std::iter::from_fn(|| self.queue.next_attempt(self.now));
        let attempts = granted.filter_map(|next| if let Next::Send(it) = next { Some(it) } else { None }).collect();
        self.exchange(false);
        attempts
    }

    fn finish(&mut self, attempt: Attempt, outcome: Outcome) {
        self.attempts.push(attempt.ticket);
        self.queue.finish(attempt, outcome, self.now, 0.0);
        self.exchange(false);
    }

    fn run(&mut self, duration: u64, destination: impl Fn(Ticket) -> Outcome) {
        let end = self.now + seconds(duration);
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
        self.queue.check();
    }

    fn failure(&self, ticket: Ticket) -> &str {
        self.answers[&ticket].as_ref().unwrap_err()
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
fn message_backs_off_until_its_last_attempt_also_through_a_restart() {
    let mut world = World::new(1);
    world.queue.policy.max_attempts = Some(4);
    world.run(7, |_| failed(false));
    assert_eq!(world.attempts.len(), 3);
    world.restart();
    world.run(1, |_| failed(false));
    assert_eq!(world.failure(1), "gave up after attempt 4: down");
}

#[test]
fn attempt_of_a_killed_worker_counts() {
    let mut world = World::new(1);
    world.queue.policy.max_attempts = Some(1);
    assert_eq!(world.start().len(), 1);
    world.restart();
    world.run(5, |_| ok());
    assert_eq!((world.attempts.len(), world.failure(1)), (0, "gave up after attempt 1"));
}

#[test]
fn uncertain_attempt_is_repeated_only_while_its_key_is_known() {
    for is_recorded in [true, false] {
        let mut world = World::new(0);
        (world.is_recorded, world.queue.policy.key_lifetime) = (is_recorded, Some(seconds(20)));
        world.run(1, |_| ok());
        (1..=2).for_each(|ticket| world.send(ticket));
        world.run(1, |ticket| failed(ticket == 1));
        world.run(15, |_| failed(false));
        assert!(world.failure(1).starts_with("gave up after attempt 5: down; an attempt may have acted"));
        // No attempt at the other message has arrived, so it waits for any length of time.
        world.run(1000, |_| failed(false));
        world.run(301, |_| ok());
        assert_eq!(world.answers[&2], Ok(200));
    }
}

#[test]
fn key_expires_while_no_worker_runs() {
    for (is_recorded, key_lifetime) in [(true, Some(seconds(20))), (false, Some(seconds(20))), (true, None)] {
        let mut world = World::new(1);
        (world.is_recorded, world.queue.policy.key_lifetime) = (is_recorded, key_lifetime);
        assert_eq!(world.start().len(), 1);
        world.now += seconds(18);
        world.restart();
        world.run(5, |_| ok());
        assert_eq!(world.answers[&1].is_ok(), key_lifetime.is_none());
        assert_eq!(world.attempts.len(), usize::from(key_lifetime.is_none()));
    }
}

/// Another worker may begin an attempt at any time, and the destination forgets its key one lifetime later.
#[test]
fn first_attempt_ends_before_the_key_of_a_later_one_can_expire() {
    for (lifetime, delay, timeout) in [(5, 0, Some(5)), (5, 2, Some(3)), (5, 5, None), (0, 2, Some(30))] {
        let mut world = World::new(1);
        world.queue.policy.key_lifetime = Some(seconds(lifetime));
        world.fetch();
        world.exchange(true);
        world.now += seconds(delay);
        assert_eq!(world.start().pop().map(|attempt| attempt.timeout), timeout.map(seconds), "{lifetime} {delay}");
        assert!(world.answers.is_empty());
    }
}

#[test]
fn uncertain_attempt_is_not_repeated_with_a_key_in_another_form() {
    let mut world = World::new(2);
    world.run(1, |ticket| failed(ticket == 1));
    world.queue.policy.key_form += 1;
    world.restart();
    world.run(5, |_| ok());
    assert!(world.failure(1).contains("settings have changed") && world.answers[&2] == Ok(200));
    assert_eq!(world.attempts, [1, 2, 2]);
}

#[test]
fn report_says_how_long_the_destination_may_still_be_working() {
    for (outcome, took, expected) in [
        (failed(true), 1, Effect::Ongoing(5_000)),
        (status(504), 28, Effect::Ongoing(2_000)),
        (
            Outcome::Retry(Setback::of(HttpResponse::new(409, vec![], ""), "busy".into(), true)),
            1,
            Effect::Ongoing(30_000),
        ),
        (status(500), 1, Effect::Possible),
        (status(303), 1, Effect::Possible),
        (failed(false), 1, Effect::None),
    ] {
        let mut world = World::new(1);
        let (attempt, now) = (world.start().remove(0), world.now + seconds(took));
        world.queue.finish(attempt, outcome, now, 0.0);
        let event = world.queue.next_batch(false, now).unwrap().reports().remove(0).event;
        assert!(matches!(event, Event::End(effect, _) if effect == expected), "{event:?}");
    }
}

#[test]
fn late_grant_is_not_used() {
    let mut world = World::new(1);
    world.fetch();
    let batch = world.queue.next_batch(true, world.now).unwrap();
    world.reply(&batch.reports()[0]);
    world.queue.reported(batch, Replies::Lost, world.now);
    world.now += seconds(11);
    assert!(world.start().is_empty());
    world.run(1, |_| status(402));
    assert_eq!(world.answers[&1], Ok(402));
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
fn rate_limit_on_the_credentials_holds_all_messages() {
    let mut world = World::new(1);
    world.run(1, |_| Outcome::Retry(Setback { retry_after: Some(seconds(60)), holds_all: true, ..Setback::default() }));
    world.send(2);
    world.run(58, |_| ok());
    assert_eq!(world.attempts, [1]);
    world.run(2, |_| ok());
    assert_eq!(world.answers.len(), 2);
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
    world.is_recorded = false;
    let attempt = world.start().remove(0);
    world.queue.rescan(world.now);
    let fetch = world.queue.next_fetch(world.now).unwrap();
    let page = world.page(fetch);
    world.finish(attempt, ok());
    world.queue.fetched(fetch, page, false, world.now);
    assert!(world.start().is_empty());
}

#[test]
fn refusal_is_an_answer_only_if_no_earlier_attempt_can_have_acted() {
    // A killed worker has sent message 1. Message 2 times out, and message 3 cannot connect.
    for (is_recorded, refusal) in [(true, 403), (true, 409), (false, 403)] {
        let mut world = World::new(1);
        world.is_recorded = is_recorded;
        assert_eq!(world.start().len(), 1);
        world.restart();
        world.run(1, |_| failed(false));
        (2..=3).for_each(|ticket| world.send(ticket));
        world.run(1, |ticket| failed(ticket == 2));
        world.run(600, |_| status(refusal));
        assert_eq!([1, 2, 3].map(|ticket| world.answers[&ticket].clone().ok()), [None, None, Some(refusal)]);
    }
}

#[test]
fn conflict_is_retried_if_the_service_cannot_rule_out_another_worker() {
    let mut world = World::new(0);
    world.is_recorded = false;
    world.run(1, |_| ok());
    world.send(1);
    world.run(5, |_| status(409));
    world.run(600, |_| ok());
    assert_eq!(world.answers[&1], Ok(200));
}

#[test]
fn answers_without_room_are_kept_and_stop_further_attempts_only_once_they_fill_a_batch() {
    let mut world = World::new(1);
    let large = Outcome::Result(HttpResponse::new(200, vec![], vec![0; BODY_BYTES_MAX]));
    for ticket in 2..=4 {
        let attempt = world.start().remove(0);
        world.queue.finish(attempt, large.clone(), world.now, 0.0);
        let batch = world.queue.next_batch(false, world.now).unwrap();
        assert!(!world.queue.reported(batch, Replies::Recorded(vec![Reply::Again]), world.now));
        world.send(ticket);
    }
    assert!(world.start().is_empty());
    world.run(3, |_| ok());
    assert_eq!(world.answers.len(), 4);
}

#[test]
fn conflicts_stay_countable_if_the_service_never_takes_the_failure() {
    let mut world = World::new(1);
    let granted = Reply::Granted { count: 1, uncertain_for_ms: Some(0), is_key_changed: false };
    let reply = |world: &mut World, reply| {
        let batch = world.queue.next_batch(true, world.now).unwrap();
        world.queue.reported(batch, Replies::Recorded(vec![reply]), world.now);
    };
    for _ in 0..300 {
        world.fetch();
        reply(&mut world, granted);
        let Some(Next::Send(attempt)) = world.queue.next_attempt(world.now) else { panic!("no attempt") };
        world.queue.finish(attempt, status(409), world.now, 0.0);
        reply(&mut world, Reply::Pending { number: 0, is_busy: false });
        world.now += seconds(2);
    }
}

#[test]
fn no_page_or_reply_breaks_an_invariant() {
    let mut state = 1_u64;
    let mut below = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % bound
    };
    let mut world = World::new(1);
    world.queue.policy.concurrency = 3;
    let (_, message) = world.page(Fetch { after: 0, limit: 1, kind: Kind::First }).remove(0);
    let World { mut queue, mut now, .. } = world;
    let (mut fetch, mut batch, mut running, mut finished) = (None, None::<Batch>, Vec::new(), 0);
    for _ in 0..30_000 {
        now += Duration::from_millis(below(300));
        let extreme = [0, 1, u64::MAX][below(3) as usize];
        match below(5) {
            0 if fetch.is_none() && below(8) == 0 => queue.rescan(now),
            0 => queue.wake(),
            1 => match fetch.take() {
                None => fetch = queue.next_fetch(now),
                Some(fetch) => {
                    // The tickets repeat, and are neither in order nor in the range of the fetch.
                    let page = (0..below(6)).map(|_| (below(12).wrapping_sub(1), message.clone())).collect();
                    queue.fetched(fetch, page, below(2) == 0, now);
                }
            },
            2 => match batch.take() {
                None => batch = queue.next_batch(true, now),
                Some(batch) => {
                    let (count, uncertain_for_ms) = (extreme as u32, (below(3) == 0).then_some(extreme));
                    let granted = Reply::Granted { count, uncertain_for_ms, is_key_changed: below(8) == 0 };
                    let pending = Reply::Pending { number: count, is_busy: below(2) == 0 };
                    let choices = [granted, granted, pending, Reply::Done, Reply::Again];
                    let replies = match below(8) {
                        0 => Replies::Lost,
                        1 => Replies::Recorded(Vec::new()),
                        2 => Replies::Unrecorded(vec![true; below(3) as usize], LogTime::from_millis(extreme)),
                        _ => Replies::Recorded(batch.0.iter().map(|_| choices[below(5) as usize]).collect()),
                    };
                    queue.reported(batch, replies, now);
                }
            },
            3 => {
                if let Some(Next::Send(attempt)) = queue.next_attempt(now) {
                    running.push(attempt);
                }
            }
            _ if running.is_empty() => {}
            _ => {
                let attempt = running.swap_remove(below(running.len() as u64) as usize);
                queue.finish(attempt, status([200, 302, 403, 409, 429, 503][below(6) as usize]), now, 0.5);
                finished += 1;
            }
        }
        queue.check();
    }
    assert!(finished > 300, "only {finished} attempts were made");
}
