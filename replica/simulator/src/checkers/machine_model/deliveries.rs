//! The model of attempts, of stopped messages, and of the way of an answer to its handler.
//!
//! The service keeps a summary for each message. The model keeps every attempt, and derives the summary from them.

use lockstep_types::attempt::{AttemptId, Conclusion, Effect, Event, Reply, Report};

use super::*;
use crate::checkers::outbox::{Ending, Sent};
use crate::machine::application::Verdict;

/// A time of day in milliseconds, and a reading of the service clock.
#[derive(Clone, Copy, Debug)]
struct Time {
    wall_ms: u64,
    clock: Micros,
}

#[derive(Debug)]
struct Attempt {
    id: AttemptId,
    began: Time,
    /// The service clock by which it is over.
    over_at: Micros,
    /// What its worker has reported before another attempt began.
    effect: Option<Effect>,
}

/// What the service has been told about the delivery of a message.
#[derive(Debug, Default)]
pub(in crate::checkers) struct Delivery {
    sent_at_ms: u64,
    /// Whether no worker can have sent the message without asking.
    is_tracked: bool,
    attempts: Vec<Attempt>,
    stop: Option<Time>,
    /// The service clock until which its answer is held.
    held_until: Micros,
}

impl Delivery {
    pub(super) fn new(sent_at_ms: u64, is_tracked: bool) -> Self {
        Delivery { sent_at_ms, is_tracked, ..Delivery::default() }
    }

    fn last(&self) -> AttemptId {
        self.attempts.last().map(|attempt| attempt.id).unwrap_or_default()
    }

    fn is_running(&self) -> bool {
        self.attempts.last().is_some_and(|attempt| attempt.effect.is_none())
    }

    /// Returns the attempts apart from a running one.
    fn earlier(&self) -> &[Attempt] {
        &self.attempts[..self.attempts.len() - usize::from(self.is_running())]
    }

    fn count(&self) -> u32 {
        self.attempts.iter().filter(|attempt| attempt.effect != Some(Effect::Skipped)).count() as u32
    }

    /// Returns the milliseconds since the destination may first have acted, apart from a running attempt.
    fn uncertain_for(&self, now: Time) -> Option<u64> {
        let first = self.earlier().iter().find(|attempt| attempt.effect.is_none_or(Effect::may_have_acted));
        let since_attempt = first.map(|Attempt { began, .. }| {
            let by_wall = now.wall_ms - began.wall_ms;
            let by_clock = (now.clock - began.clock) / 1_000;
            by_wall.max(by_clock)
        });
        let since_sending = now.wall_ms - self.sent_at_ms;
        if self.is_tracked {
            return since_attempt;
        }
        // A worker that does not ask may have made an attempt as soon as the message existed.
        Some(since_sending.max(since_attempt.unwrap_or(0)))
    }

    fn is_stopped(&self, now: Time) -> bool {
        self.stop.is_some_and(|stop| now.wall_ms >= stop.wall_ms || now.clock >= stop.clock)
    }

    fn pending(&self, is_busy: bool) -> Reply {
        Reply::Pending { number: self.last().number, is_busy }
    }
}

impl Attempt {
    fn end(&mut self, effect: Effect, now: Time) {
        self.over_at = ongoing_until(effect, now);
        self.effect = Some(effect);
    }
}

fn ongoing_until(effect: Effect, now: Time) -> Micros {
    if let Effect::Ongoing(ms) = effect { now.clock + 1_000 * u64::from(ms) } else { 0 }
}

/// Returns the service clock by which these attempts are over.
fn quiet_at(attempts: &[Attempt]) -> Micros {
    attempts.iter().map(|attempt| attempt.over_at).max().unwrap_or(0)
}

impl MachineModel {
    fn now(&self) -> Time {
        Time { wall_ms: self.log_time.as_millis(), clock: self.clock }
    }

    fn delivery(&mut self, id: u64) -> &mut Delivery {
        &mut self.sent(id).delivery
    }

    fn alarm(&mut self, id: u64) -> Alarm {
        Alarm::answer(&self.sent(id).message.destination, id)
    }

    fn wake_at(&mut self, id: u64, clock: Micros) {
        let alarm = self.alarm(id);
        self.set_timer(alarm, clock.saturating_sub(self.clock).div_ceil(1_000));
    }

    // Workers.

    /// Takes an answer without attempts. Returns false if it must be reported again.
    pub(super) fn take_answer(&mut self, id: u64, verdict: Verdict) -> bool {
        if !self.sent(id).awaits_answer() {
            self.count(Kind::AnswerRepeated);
            return true;
        }
        if self.level >= FeatureLevel::ATTEMPTS {
            self.count(Kind::AnswerUnrecorded);
            self.application.has_unrecorded_worker = true;
            // This worker may have sent any other message without asking too.
            for sent in &mut self.application.messages {
                sent.delivery.is_tracked = false;
            }
        }
        self.conclude(id, verdict, 0)
    }

    pub(super) fn take_report(&mut self, report: &Report) -> Reply {
        let id = report.key.id;
        self.application.has_unrecorded_worker = false;
        if !self.sent(id).awaits_answer() {
            return Reply::Done;
        }
        match &report.event {
            Event::Begin { within_ms, .. } => self.begin(id, report.attempt, u64::from(*within_ms)),
            Event::End(effect, conclusion) => self.end(id, report.attempt, *effect, conclusion),
        }
    }

    fn begin(&mut self, id: u64, attempt: AttemptId, within_ms: u64) -> Reply {
        let now = self.now();
        let is_paused = self.application.is_paused;
        let last = self.delivery(id).last();
        let is_running = self.delivery(id).is_running();
        // A worker that repeats its request for the running attempt is granted it again.
        let is_repeated = is_running && attempt == last;
        if !is_repeated {
            if self.leaves_stopped(id) {
                self.count(Kind::AttemptStopped);
                return Reply::Done;
            }
            if is_paused || attempt.number != last.number + 1 {
                return self.delivery(id).pending(is_paused || is_running);
            }
            self.count(if is_running { Kind::AttemptOvertaken } else { Kind::AttemptBegun });
            let over_at = now.clock + 1_000 * within_ms;
            self.delivery(id).attempts.push(Attempt { id: attempt, began: now, over_at, effect: None });
        }

        let count = self.delivery(id).count();
        let uncertain_for_ms = self.delivery(id).uncertain_for(now);
        // All workers of a run have the same settings, so a key never changes.
        Reply::Granted { count, uncertain_for_ms, is_key_changed: false }
    }

    fn end(&mut self, id: u64, attempt: AttemptId, effect: Effect, conclusion: &Conclusion) -> Reply {
        let now = self.now();
        let delivery = self.delivery(id);
        let mut attempts = delivery.count();
        if delivery.is_running() && effect == Effect::Skipped {
            attempts -= 1;
        }
        let was_uncertain = delivery.uncertain_for(now).is_some();
        let mut quiet_at = quiet_at(delivery.earlier());
        if delivery.is_running() {
            quiet_at = quiet_at.max(ongoing_until(effect, now));
        }
        let (verdict, held_until) = match conclusion {
            Conclusion::Result(response) => (Verdict::response(response), 0),
            // A result counts from any attempt, but only the last attempt may conclude anything else.
            _ if attempt != delivery.last() => return delivery.pending(true),
            Conclusion::Retry(_) => {
                if let Some(last) = delivery.attempts.last_mut()
                    && last.effect.is_none()
                {
                    last.end(effect, now);
                }
                return if self.leaves_stopped(id) { Reply::Done } else { self.delivery(id).pending(false) };
            }
            Conclusion::Refusal(response) if !was_uncertain => (Verdict::response(response), quiet_at),
            // An earlier attempt may have acted, so the refusal does not prove that nothing happened.
            Conclusion::Refusal(_) => {
                self.count(Kind::RefusalUncertain);
                (Verdict::failure(true), quiet_at)
            }
            Conclusion::GiveUp(..) => (Verdict::failure(was_uncertain || effect.may_have_acted()), quiet_at),
        };
        if self.conclude(id, verdict.after(attempts), held_until) { Reply::Done } else { Reply::Again }
    }

    // Stops.

    /// Lets no attempt begin after a delay, unless the message has an answer or an earlier stop.
    pub(super) fn stop(&mut self, id: u64, delay_ms: u64) {
        let now = self.now();
        let at = Time { wall_ms: now.wall_ms + delay_ms, clock: now.clock + 1_000 * delay_ms };
        if !self.sent(id).awaits_answer() {
            return;
        }
        let delivery = self.delivery(id);
        let is_earliest = !delivery.is_stopped(now) && delivery.stop.is_none_or(|stop| at.clock < stop.clock);
        if is_earliest {
            delivery.stop = Some(at);
            self.wake_at(id, at.clock);
        }
    }

    /// Cancels a message for an admin. Returns false if the block has no room for that.
    pub(super) fn cancel(&mut self, id: u64) -> bool {
        if self.level < FeatureLevel::ATTEMPTS {
            return self.conclude(id, Verdict::failure(true), 0);
        }
        self.stop(id, 0);
        if let Some(verdict) = self.verdict_of_stop(id) {
            self.conclude(id, verdict, 0);
        }
        true
    }

    /// Returns whether a message is stopped, and then leaves it to its timer.
    fn leaves_stopped(&mut self, id: u64) -> bool {
        let now = self.now();
        let delivery = self.delivery(id);
        let is_stopped = delivery.is_stopped(now);
        let quiet_at = quiet_at(&delivery.attempts);
        if is_stopped {
            self.wake_at(id, quiet_at);
        }
        is_stopped
    }

    /// Returns the failure of a message with a stop, or sets its timer if it is too early for that.
    fn verdict_of_stop(&mut self, id: u64) -> Option<Verdict> {
        let now = self.now();
        let delivery = self.delivery(id);
        let stop = delivery.stop.expect("the message has a stop");
        let quiet_at = quiet_at(&delivery.attempts);
        if !delivery.is_stopped(now) {
            self.wake_at(id, stop.clock);
            return None;
        }
        if now.clock < quiet_at {
            self.count(Kind::StopWaited);
            self.wake_at(id, quiet_at);
            return None;
        }
        let is_uncertain = delivery.is_running() || delivery.uncertain_for(now).is_some();
        let verdict = Verdict::failure(is_uncertain).after(delivery.count());
        self.count(if is_uncertain { Kind::StopUncertain } else { Kind::StopCertain });
        Some(verdict)
    }

    // Handlers.

    /// Returns the oldest message that is in the outbox and whose answer is ordered with that of this one.
    fn first_in_turn(&self, id: u64) -> Option<u64> {
        let this = &self.application.messages[id as usize - 1];
        let is_in_turn = |(_, sent): &(u64, &Sent)| sent.removed_in.is_none() && sent.takes_turns_with(this);
        (1..).zip(&self.application.messages).find(is_in_turn).map(|(first, _)| first)
    }

    fn has_turn(&self, id: u64) -> bool {
        self.first_in_turn(id).is_none_or(|first| first == id)
    }

    /// Ends a delivery. Returns false if the block has no room for the handler.
    fn conclude(&mut self, id: u64, verdict: Verdict, held_until: Micros) -> bool {
        let runs_handler_now = self.has_turn(id) && self.clock >= held_until;
        if runs_handler_now && self.steps >= BLOCK_STEPS_MAX {
            self.count(Kind::AnswerPostponed);
            return false;
        }
        self.set_ending(id, verdict, held_until);
        if self.pass_on(id).is_err() {
            let alarm = self.alarm(id);
            self.retry(alarm, 0);
        }
        true
    }

    fn set_ending(&mut self, id: u64, verdict: Verdict, held_until: Micros) {
        self.sent(id).ending = Some(Ending { height: self.height(), verdict, kept_in: None });
        self.delivery(id).held_until = held_until;
    }

    /// Runs the timer of a message.
    pub(super) fn continue_delivery(&mut self, id: u64) -> Result<(), Failure> {
        if self.sent(id).awaits_answer() {
            let Some(verdict) = self.verdict_of_stop(id) else { return Ok(()) };
            self.set_ending(id, verdict, 0);
        }
        self.pass_on(id)
    }

    /// Gives an answer to the handler, or holds it until its time and its turn have come.
    fn pass_on(&mut self, id: u64) -> Result<(), Failure> {
        let alarm = self.alarm(id);
        let held_until = self.delivery(id).held_until;
        if !self.has_turn(id) {
            self.count(Kind::AnswerHeldForTurn);
            self.timers.remove(&alarm);
            return Ok(());
        }
        if self.clock < held_until {
            self.count(Kind::AnswerHeldForAttempt);
            self.wake_at(id, held_until);
            return Ok(());
        }
        let height = self.height();
        let sequence = self.sequence + 1;
        let sent = self.sent(id);
        let ending = sent.ending.as_mut().expect("the message has an answer");
        // If the handler succeeds, no view shows this.
        ending.kept_in.get_or_insert(height);
        let effects = Effects::of_answer(id, &sent.message.tag, ending.verdict, sequence);
        if let Err(failure) = self.call_job(effects) {
            self.count(Kind::AnswerKept);
            return Err(failure);
        }
        self.count(Kind::AnswerHandled);
        self.remove(id);
        Ok(())
    }

    /// Takes a message out of the outbox, and passes its turn on.
    pub(super) fn remove(&mut self, id: u64) {
        let alarm = self.alarm(id);
        self.timers.remove(&alarm);
        self.sent(id).removed_in = Some(self.height());
        let Some(next) = self.first_in_turn(id) else { return };
        if self.sent(next).ending.is_some_and(|ending| ending.kept_in.is_none()) {
            let held_until = self.delivery(next).held_until;
            self.wake_at(next, held_until);
        }
    }
}
