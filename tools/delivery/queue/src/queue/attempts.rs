//! Takes a message through one attempt: it asks the service, lets the host send, and reports what came of it.

use std::time::{Duration, Instant};

use lockstep_types::attempt::{AttemptId, CAUSE_BYTES_MAX, Conclusion, Effect, Event, Reply, Report};
use lockstep_types::outbox::REASON_BYTES_MAX;
use lockstep_types::{LogTime, planted};

use super::{Attempt, Kind, Next, Queue, Stage, Verdict};
use crate::outcome::{Outcome, Setback};
use crate::policy::{Policy, RETRY_AFTER_MAX};
use crate::reports::{Batch, Item, Purpose, Replies};

/// The time within which an attempt must start after the queue has asked for it. The service holds back a failure for
/// this time and the timeout, so that no compensation overtakes the attempt of a worker that has died.
const GRANT_VALIDITY: Duration = Duration::from_secs(10);
/// The time for which a failure waits after an attempt that the destination may still be working on, so that a refund
/// does not overtake an ordinary charge. No wait proves that the work is over, and the failure is uncertain anyway. The
/// rest of the timeout would therefore only delay the compensation.
const ONGOING: Duration = Duration::from_secs(5);
/// The number of failures in a row from which attempts are spaced.
const FAILURES_BEFORE_SPACING: u32 = 8;
/// How often a message is retried after a 409 that an earlier attempt may have caused.
const CONFLICT_RETRIES: u8 = 6;
const KEY_EXPIRED: &str =
    "an attempt may have acted, and the destination may forget its key before another one arrives";
const KEY_CHANGED: &str = "an attempt may have acted, and the destination's idempotency settings have changed since";

impl Queue {
    /// Returns the reports for one request. The host must pass them to [`Self::reported`]. Unless `may_begin`, they only
    /// end attempts.
    pub fn next_batch(&mut self, may_begin: bool, now: Instant) -> Option<Batch> {
        if may_begin && !self.reports.is_full() {
            while let Some(kind) = self.next_kind(now) {
                self.begin(kind, now);
            }
        }
        let batch = self.reports.next_batch(now)?;
        self.debug_check();
        Some(batch)
    }

    /// Returns the kind of message whose turn it is, or `None` if no attempt can begin.
    fn next_kind(&self, now: Instant) -> Option<Kind> {
        if self.active.iter().sum::<usize>() >= self.policy.concurrency || now < self.next_start() {
            return None;
        }
        // Retries get half of the connections at most, because they may all hang until their timeout.
        let may_retry = self.active[Kind::Retry as usize] < self.policy.concurrency.div_ceil(2);
        let can_start = |kind: &Kind| !self.unsent[*kind as usize].is_empty() && (*kind == Kind::First || may_retry);
        self.last_started.successors().into_iter().find(can_start)
    }

    /// Asks the service for an attempt at the first unsent message of this kind.
    fn begin(&mut self, kind: Kind, now: Instant) {
        let (ticket, message) = self.unsent[kind as usize].pop_front().expect("the kind has an unsent message");
        self.last_started = kind;
        self.started_at = now;

        // After an admin's retry, this queue may have one message under two tickets.
        let nonce = self.nonce.wrapping_add(ticket);
        let record = self.advance(ticket, Stage::Asking);
        let id = AttemptId { number: record.number.saturating_add(1), nonce };
        let Policy { timeout, key_form, .. } = self.policy;
        let attempt = Attempt { message, timeout, ticket, id, asked_at: now, started_at: now, is_key_changed: false };
        let report = attempt.report(Event::Begin { within_ms: millis(GRANT_VALIDITY + timeout), key_form });
        self.reports.push(Item { ticket, report, purpose: Purpose::Begin(Box::new(attempt)) });
    }

    /// Takes the result of a batch. Returns false if the service had no room for any of its answers.
    pub fn reported(&mut self, Batch(items): Batch, replies: Replies, now: Instant) -> bool {
        self.reports.end_batch(items.len());
        let is_recorded = matches!(replies, Replies::Recorded(_));
        let replies = match replies {
            Replies::Recorded(replies) if replies.len() == items.len() => replies,
            Replies::Unrecorded(settled, time) => self.replies_from_memory(&items, settled, time, now),
            _ => {
                // The request has failed, or its replies do not match, so the next batch repeats the reports.
                for item in items {
                    self.reports.push(item);
                }
                return true;
            }
        };

        let mut refused = Vec::new();
        let mut took_answers = false;
        for (item, reply) in items.into_iter().zip(replies) {
            if reply == Reply::Again {
                refused.push(item);
            } else {
                took_answers |= matches!(item.purpose, Purpose::Conclude(_));
                self.take_reply(item, reply, is_recorded, now);
            }
        }
        let has_room = took_answers || refused.is_empty();
        self.reports.refuse(refused, took_answers, now);
        self.debug_check();
        has_room
    }

    /// Stands in for a service that records no attempts. Any message from before the scan may have had some.
    fn replies_from_memory(&self, items: &[Item], settled: Vec<bool>, time: LogTime, now: Instant) -> Vec<Reply> {
        let mut settled = settled.into_iter();
        let reply = |item: &Item| {
            let record = &self.records[&item.ticket];
            match &item.purpose {
                Purpose::Begin(attempt) => {
                    let since_sent = time.as_millis().saturating_sub(attempt.message.sent_at.as_millis());
                    let own = record.uncertain_for(now).map(|age| age.as_millis() as u64);
                    let uncertain_for_ms = if attempt.message.request.is_safe() {
                        None
                    } else if record.is_inherited {
                        // An earlier worker may have made an attempt as soon as the machine had sent the message.
                        Some(since_sent.max(own.unwrap_or(0)))
                    } else {
                        own
                    };
                    Reply::Granted { count: record.count.saturating_add(1), uncertain_for_ms, is_key_changed: false }
                }
                Purpose::Retry(_) => Reply::Pending { number: 0, is_busy: false },
                Purpose::Conclude(_) if settled.next() == Some(true) => Reply::Done,
                Purpose::Conclude(_) => Reply::Again,
            }
        };
        items.iter().map(reply).collect()
    }

    fn take_reply(&mut self, Item { ticket, purpose, .. }: Item, reply: Reply, is_recorded: bool, now: Instant) {
        if let Reply::Pending { number, .. } = reply
            && let Some(record) = self.records.get_mut(&ticket)
        {
            record.number = number;
        }
        match (purpose, reply) {
            (_, Reply::Done) => _ = self.advance(ticket, Stage::Settled),
            (Purpose::Begin(attempt), Reply::Granted { count, uncertain_for_ms, is_key_changed }) => {
                let record = self.advance(ticket, Stage::Granted);
                // The service may have measured the age as soon as the queue had asked.
                let measured_at = if is_recorded { attempt.asked_at } else { now };
                let reported = uncertain_for_ms.map(|age| (Duration::from_millis(age), measured_at));
                // The service's clocks can lag behind the worker's, so the greater age counts.
                let ages = record.uncertain.into_iter().chain(reported);
                record.uncertain = ages.max_by_key(|(age, at)| *age + now.saturating_duration_since(*at));
                record.count = count;
                record.is_recorded = is_recorded;
                self.granted.push_back(Attempt { is_key_changed, ..*attempt });
            }
            // An earlier worker has made attempts, and the queue now knows their number.
            (Purpose::Begin(attempt), Reply::Pending { is_busy: false, .. }) => {
                let kind = self.advance(ticket, Stage::Fetched).kind;
                self.unsent[kind as usize].push_front((ticket, attempt.message));
            }
            (Purpose::Retry(due), _) => self.postpone(ticket, due, now),
            // If the other worker is alive, it has probably finished by then.
            _ => self.postpone(ticket, now + self.policy.initial_delay, now),
        }
    }

    /// Returns an attempt that the service has granted.
    pub fn next_attempt(&mut self, now: Instant) -> Option<Next> {
        let mut attempt = self.granted.pop_front()?;
        let record = self.advance(attempt.ticket, Stage::Running);
        let count = record.count;
        let uncertain_for = record.uncertain_for(now);
        let waited = now.saturating_duration_since(attempt.asked_at);
        let timeout = match uncertain_for {
            _ if planted!("expired-key-repeated") => Some(self.policy.timeout),
            Some(_) => self.policy.timeout_at(&attempt.message, uncertain_for),
            None => self.policy.first_timeout(&attempt.message, waited),
        };
        // If no attempt may have acted, only the wait for the grant can have used up the key's lifetime.
        let is_grant_late = waited > GRANT_VALIDITY || (timeout.is_none() && uncertain_for.is_none());
        let conclusion = match timeout {
            _ if is_grant_late => Conclusion::Retry("the service was too slow to record the attempt".to_owned()),
            // The end of the last attempt was never reported.
            _ if self.policy.max_attempts.is_some_and(|max| count > max) => {
                Conclusion::GiveUp(format!("gave up after attempt {}", count - 1), None)
            }
            _ if attempt.is_key_changed => Conclusion::GiveUp(format!("gave up: {KEY_CHANGED}"), None),
            None => Conclusion::GiveUp(format!("gave up: {KEY_EXPIRED}"), None),
            Some(timeout) => {
                attempt.timeout = timeout;
                attempt.started_at = now;
                return Some(Next::Send(attempt));
            }
        };
        let id = attempt.message.key.id;
        let verdict = self.end(attempt, Effect::Skipped, conclusion, now);
        Some(Next::Skipped(id, verdict))
    }

    /// Takes the outcome of an attempt. `jitter` is a random number from 0 to 1.
    pub fn finish(&mut self, attempt: Attempt, outcome: Outcome, now: Instant, jitter: f64) -> Verdict {
        self.update_spacing(&outcome, now);
        let record = self.records.get_mut(&attempt.ticket).expect("a running attempt has a record");
        let is_final = matches!(outcome, Outcome::Failure(_));
        let setback = match outcome {
            // Without records, another worker may have sent the message at the same time.
            Outcome::Conflict(response) if record.uncertain.is_some() || !record.is_recorded => {
                record.conflicts = record.conflicts.saturating_add(1);
                Setback::of(response, "status 409, perhaps because of an earlier attempt".to_owned(), true)
            }
            Outcome::Conflict(response) | Outcome::Refusal(response) => {
                // A server often redirects after it has acted.
                let effect = if response.status < 400 { Effect::Possible } else { Effect::None };
                return self.end(attempt, effect, Conclusion::Refusal(response), now);
            }
            Outcome::Result(response) => return self.end(attempt, Effect::Possible, Conclusion::Result(response), now),
            Outcome::Failure(setback) | Outcome::Retry(setback) => setback,
        };
        let time_left = (attempt.started_at + attempt.timeout).saturating_duration_since(now);
        let effect = if !setback.may_have_acted || attempt.message.request.is_safe() {
            Effect::None
        } else if setback.response.as_ref().is_some_and(|response| response.status == 409) {
            // The destination says that it is still working on an earlier attempt.
            Effect::Ongoing(millis(self.policy.timeout))
        } else if setback.may_be_ongoing() {
            Effect::Ongoing(millis(time_left.min(ONGOING)))
        } else {
            Effect::Possible
        };
        let Setback { cause, retry_after, response, .. } = setback;
        if effect.may_have_acted() {
            record.uncertain.get_or_insert((Duration::ZERO, attempt.asked_at));
        }

        let count = record.count;
        let due = now + self.policy.delay(count, retry_after, jitter);
        // The key must still be valid when the next attempt is due.
        let uncertain_for = record.uncertain_for(due).filter(|_| !planted!("expired-key-repeated"));
        let reason = if is_final {
            cause
        } else if self.policy.max_attempts.is_some_and(|max| count >= max) || record.conflicts > CONFLICT_RETRIES {
            format!("gave up after attempt {count}: {cause}")
        } else if self.policy.timeout_at(&attempt.message, uncertain_for).is_none() {
            format!("gave up after attempt {count}: {cause}; {KEY_EXPIRED}")
        } else {
            return self.end(attempt, effect, Conclusion::Retry(shortened(cause, CAUSE_BYTES_MAX)), due);
        };
        self.end(attempt, effect, Conclusion::GiveUp(shortened(reason, REASON_BYTES_MAX), response), now)
    }

    /// Reports the end of an attempt. `due` is the time of the next one, if there is any.
    fn end(&mut self, attempt: Attempt, effect: Effect, conclusion: Conclusion, due: Instant) -> Verdict {
        let ticket = attempt.ticket;
        let record = self.advance(ticket, Stage::Reporting);
        // An attempt that was never sent does not count.
        if effect == Effect::Skipped {
            record.count = record.count.saturating_sub(1);
        }
        let cause = if let Conclusion::Retry(cause) = &conclusion { cause.clone() } else { String::new() };
        let report = attempt.report(Event::End(effect, conclusion));
        let (verdict, purpose) = match report.answer(record.count, record.uncertain.is_some()) {
            None => (Verdict::Retried(cause), Purpose::Retry(due)),
            Some(answer) => {
                let verdict = match &answer.result {
                    Ok(_) => Verdict::Answered,
                    Err(reason) => Verdict::GivenUp(reason.clone()),
                };
                (verdict, Purpose::Conclude(answer))
            }
        };
        self.reports.push(Item { ticket, report, purpose });
        verdict
    }

    /// Slows down all attempts while they keep failing, or while the destination reports a rate limit.
    fn update_spacing(&mut self, outcome: &Outcome, now: Instant) {
        let Outcome::Retry(setback) = outcome else {
            self.failures_in_a_row = 0;
            self.spacing = Duration::ZERO;
            return;
        };
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        if self.failures_in_a_row >= FAILURES_BEFORE_SPACING {
            self.spacing = self.policy.spacing(setback.retry_after);
        }
        if setback.holds_all
            && let Some(wait) = setback.retry_after
        {
            self.held_until = self.held_until.max(now + wait.min(RETRY_AFTER_MAX));
        }
    }
}

impl Attempt {
    fn report(&self, event: Event) -> Report {
        Report { destination: self.message.destination.clone(), key: self.message.key, attempt: self.id, event }
    }
}

fn millis(duration: Duration) -> u32 {
    duration.as_micros().div_ceil(1000).try_into().unwrap_or(u32::MAX)
}

fn shortened(mut text: String, bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes));
    text
}
