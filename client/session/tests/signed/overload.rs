//! The session against a model of a slow service. All replicas feed one queue, so a repeated request delays the others.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lockstep_session::signed::{Hint, Submission};
use lockstep_session::{Input, Micros, Outcome, Target};

use crate::harness::{Harness, Sent, committed, write};
use crate::service::ADMIN;

const MILLISECOND: Micros = 1_000;
const SECOND: Micros = 1_000_000;
/// The timeout of the callers.
const TIMEOUT: Micros = 10 * SECOND;
/// The age at which replicas drop a pending frame, with the default election timeout.
const EXPIRY: Micros = 15 * SECOND;

/// Callers that each wait for one write at a time, and the service that they use.
struct Model {
    harness: Harness,
    callers: usize,
    /// The time that the service needs for one request.
    cost: Micros,
    /// The time for which a faulty replica holds each frame.
    delays: BTreeMap<Target, Micros>,
    /// The frames that have not reached the queue yet, with the time at which they do.
    delayed: Vec<(Micros, Sent)>,
    /// The frames in the queue, with the time at which each is executed.
    queue: VecDeque<(Micros, Sent)>,
    submitted: u64,
    /// The requests that the session has sent, including repetitions.
    sent: u64,
}

impl Model {
    fn new(callers: usize, cost: Micros) -> Self {
        let (delays, delayed, queue) = Default::default();
        Model { harness: Harness::new(ADMIN).opened(), callers, cost, delays, delayed, queue, submitted: 0, sent: 0 }
    }

    fn target(&self) -> Target {
        self.harness.session.session().target().expect("the session has sent a frame")
    }

    /// Advances the time in steps of 10 ms. At most eight callers start in a step.
    fn run(&mut self, duration: Micros) {
        let end = self.harness.now + duration;
        while self.harness.now < end {
            for _ in 0..(self.callers.saturating_sub(self.harness.session.session().pending())).min(8) {
                self.submitted += 1;
                self.harness.submit(self.submitted, write(), TIMEOUT);
            }
            self.harness.step(Input::Tick);
            self.accept();
            self.harness.now += 10 * MILLISECOND;
            self.answer();
        }
    }

    fn accept(&mut self) {
        let now = self.harness.now;
        for sent in self.harness.take_sent() {
            self.sent += sent.frame.requests().len() as u64;
            self.delayed.push((now + self.delays.get(&sent.target).unwrap_or(&0), sent));
        }
        for (_, sent) in self.delayed.extract_if(.., |(at, _)| *at <= now) {
            let start = self.queue.back().map_or(now, |(at, _)| *at);
            if start < now + EXPIRY {
                self.queue.push_back((start + self.cost * sent.frame.requests().len() as u64, sent));
            }
        }
    }

    /// Executes the frames that are due. A replica stops waiting for a frame at its timeout, but still executes it.
    fn answer(&mut self) {
        let now = self.harness.now;
        for (_, sent) in self.queue.iter_mut().filter(|(_, sent)| sent.expires_at < now) {
            sent.expires_at = Micros::MAX;
            self.harness.hint(sent, Hint::Unavailable);
        }
        while let Some((_, sent)) = self.queue.pop_front_if(|(at, _)| *at <= now) {
            self.harness.serve(&sent);
        }
    }

    /// Returns the numbers of committed and of other outcomes since the last call.
    fn take_outcomes(&mut self) -> (u64, u64) {
        let outcomes = std::mem::take(&mut self.harness.outcomes);
        let committed = outcomes.values().filter(|outcome| matches!(outcome, Outcome::Committed { .. })).count();
        (committed as u64, (outcomes.len() - committed) as u64)
    }
}

#[test]
fn overloaded_service_spends_its_time_on_new_requests() {
    // The latency of 32 requests is above `slow`, above the attempt timeout, and above four attempt timeouts.
    for (cost, duration) in
        [(20, 6), (80, 20), (200, 40)].map(|(cost, duration)| (cost * MILLISECOND, duration * SECOND))
    {
        let mut model = Model::new(32, cost);
        model.run(duration);
        let ((committed, failed), capacity) = (model.take_outcomes(), duration / cost);
        let summary = format!("{committed} of {capacity} committed, {failed} failed, {} sent", model.sent);
        assert!(failed == 0 && committed >= capacity * 8 / 10, "{cost} µs for each request: {summary}");
    }
}

#[test]
fn session_recovers_after_its_writes_have_timed_out() {
    let mut model = Model::new(32, 400 * MILLISECOND);
    model.run(30 * SECOND);
    assert!(model.take_outcomes().1 > 0, "the service cannot keep up");
    model.callers = 4;
    model.run(90 * SECOND);
    model.take_outcomes();
    model.run(20 * SECOND);
    let (committed, failed) = model.take_outcomes();
    assert!(failed == 0 && committed >= 36, "{committed} of 50 committed, {failed} failed, {} sent", model.sent);
}

#[test]
fn session_leaves_a_slow_or_silent_replica_of_a_busy_service() {
    for (callers, delay) in [(1, 450 * MILLISECOND), (8, 900 * MILLISECOND), (1, TIMEOUT), (8, TIMEOUT)] {
        let mut model = Model::new(callers, 20 * MILLISECOND);
        let faulty = model.target();
        model.delays.insert(faulty, delay);
        model.run(1_500 * MILLISECOND);
        assert_ne!(model.target(), faulty, "{callers} callers, delay {delay}");
        let (committed, failed) = model.take_outcomes();
        assert!(
            committed > 0 && failed == 0,
            "{callers} callers, delay {delay}: {committed} committed, {failed} failed"
        );
    }
}

#[test]
fn session_repeats_a_frame_that_its_only_replica_has_lost() {
    let mut harness = Harness::new(ADMIN);
    harness.step(Input::Targets(vec![Target(0)]));
    harness.write(1);
    harness.next();
    assert!(matches!(harness.serve_until(1), Outcome::Committed { .. }));
    assert!(harness.now < 2 * SECOND, "it took {} µs", harness.now);
}

#[test]
fn gap_makes_the_session_repeat_the_missing_write_through_another_replica() {
    let mut harness = Harness::new(ADMIN).opened();
    let [lost, later] = [1, 2].map(|ticket| {
        harness.write(ticket);
        harness.next()
    });
    harness.serve(&later);
    let repeated = harness.next();
    assert!(repeated.target != lost.target && harness.now < 100 * MILLISECOND);
    harness.serve(&repeated);
    assert_eq!(harness.outcomes, [(1, committed(2)), (2, committed(3))].into());
}

#[test]
fn large_backlog_is_not_blamed_on_a_replica_that_makes_progress() {
    let mut harness = Harness::new(ADMIN).opened();
    let large = Submission::Write { body: Bytes::from(vec![0; 300 << 10]), key: None };
    (1..=12).for_each(|ticket| harness.submit(ticket, large.clone(), TIMEOUT));
    let backlog = harness.take_sent();
    for sent in &backlog[..4] {
        harness.now += 400 * MILLISECOND;
        harness.serve(sent);
        // Other replicas answer at once, because the backlog waits in the stream to the first one.
        for other in harness.take_sent() {
            assert!(other.frame.as_bytes().len() < 1 << 10, "a write was repeated");
            harness.serve(&other);
        }
    }
    assert_eq!(harness.session.session().target(), Some(backlog[0].target));
}
