//! What the service knows about the delivery of each message: its attempts, its deadline and its turn at the handler
//! (`docs/internals/protocol.md#attempts`).
//!
//! The invariant is that a failure is *certain* only if no attempt can have acted. A worker begins each attempt here
//! before it sends, so an attempt counts as uncertain from then until that worker reports otherwise. Messages that a
//! worker may have sent without such a record are *untracked*, and always uncertain: those from before the feature
//! level, all that exist while the worker may be of an earlier release, and those of a restored service until its
//! delivery resumes. The original of that service may have fired the same timers, and sent the same messages.
//!
//! Each message has at most one timer, that of its [job](super::Job::Answer). [`System::set_message_timer`] sets it.

use bytes::Bytes;
use lockstep_types::attempt::{AttemptId, CAUSE_BYTES_MAX, Conclusion, Effect, Event, History, Reply, Report};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::outbox::{Answer, Details, Message, MessageState};
use lockstep_types::{DecodeError, FeatureLevel, LogTime, planted};

use super::outbox::{MESSAGES, Queue, Record, is_numbered, numbered};
use super::{System, key};
use crate::machine::Context;

pub(super) const DELIVERIES: u8 = b'A';
pub(super) const TURNS: u8 = b'O';
pub(super) const UNTRACKED: u8 = b'T';

/// The longest time until a deadline, which is about 30 years.
const DEADLINE_MS_MAX: u64 = 1_000_000_000_000;

/// Which messages have all their attempts on record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Tracking {
    /// None so far.
    #[default]
    NotStarted,
    /// None, because the worker may be of an earlier release. Only a worker's report ends this.
    Suspended,
    /// Those with a greater id.
    After(u64),
}

impl Tracking {
    fn covers(self, message: &Message) -> bool {
        matches!(self, Tracking::After(id) if message.key.id > id)
    }
}

/// A time on both clocks. The time of day can stand still after a clock was wrong, and the service clock does so in an
/// outage. Whichever has advanced further counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    time: LogTime,
    clock: u64,
}

impl Stamp {
    pub fn of(context: &Context) -> Self {
        Stamp { time: context.log_time, clock: context.clock }
    }

    fn after(self, ms: u64) -> Self {
        let time = LogTime::from_millis(self.time.as_millis().saturating_add(ms));
        Stamp { time, clock: self.clock.saturating_add(ms * 1000) }
    }

    fn age_ms(self, now: Stamp) -> u64 {
        let by_time = now.time.as_millis().saturating_sub(self.time.as_millis());
        let by_clock = now.clock.saturating_sub(self.clock) / 1000;
        by_time.max(by_clock)
    }

    fn has_come(self, now: Stamp) -> bool {
        now.time >= self.time || now.clock >= self.clock
    }

    fn write(self, out: &mut Writer) -> &mut Writer {
        out.u64(self.time.as_millis()).u64(self.clock)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Stamp { time: reader.log_time("time")?, clock: reader.u64("clock")? })
    }
}

/// Why no further attempt begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Deadline = 0,
    ByMachine = 1,
    ByAdmin = 2,
}

impl Stop {
    /// Returns the failure that the machine gets. It must never change.
    pub fn reason(self) -> &'static str {
        match self {
            Stop::Deadline => "the deadline of the message has passed",
            Stop::ByMachine => "the machine cancelled the message",
            Stop::ByAdmin => "an administrator cancelled the message",
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let what = "cause of a stop";
        let stops = [Stop::Deadline, Stop::ByMachine, Stop::ByAdmin];
        let tag = reader.u8(what)?;
        stops.get(usize::from(tag)).copied().ok_or(DecodeError::UnknownTag { what, tag })
    }
}

/// The entry of one message. A message without an entry has the default.
#[derive(Clone, Debug, Default)]
pub(super) struct Delivery {
    /// The queue of its order key, in which it stays until its handler has succeeded.
    turn: Option<Queue>,
    /// The last attempt, and the number of those that count.
    last: AttemptId,
    count: u32,
    /// When the last attempt began, and by which service clock it will be over, unless it has ended.
    running: Option<(Stamp, u64)>,
    /// The service clock by which the other attempts are over: those that a later one has overtaken, and those on which
    /// the destination may still be working.
    others_until: u64,
    /// When the first attempt began that may have acted, apart from a running one.
    uncertain_since: Option<Stamp>,
    /// The form of the key in that attempt, or else in the last one.
    key_form: u32,
    last_error: Option<(LogTime, String)>,
    /// From when no further attempt begins, and why.
    stop: Option<(Stamp, Stop)>,
}

impl Delivery {
    /// Returns the service clock from which no attempt is on its way.
    fn quiet_at(&self) -> u64 {
        let running_until = self.running.map_or(0, |(_, until)| until);
        running_until.max(self.others_until)
    }

    fn is_stopped(&self, now: Stamp) -> bool {
        self.stop.is_some_and(|(at, _)| at.has_come(now))
    }

    fn pending(&self, is_busy: bool) -> Reply {
        Reply::Pending { number: self.last.number, is_busy }
    }

    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.option(self.turn, |queue, out| out.raw(&queue));
        self.last.write(out).u32(self.count);
        out.option(self.running, |(began, until), out| began.write(out).u64(until)).u64(self.others_until);
        out.option(self.uncertain_since, Stamp::write).u32(self.key_form);
        out.option(self.last_error.as_ref(), |(time, cause), out| out.u64(time.as_millis()).bytes(cause.as_bytes()));
        out.option(self.stop, |(at, stop), out| at.write(out).u8(stop as u8))
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Delivery {
            turn: reader.option(|reader| reader.array("order key"))?,
            last: AttemptId::read(reader)?,
            count: reader.u32("attempts")?,
            running: reader.option(|reader| Ok((Stamp::read(reader)?, reader.u64("end of an attempt")?)))?,
            others_until: reader.u64("end of an attempt")?,
            uncertain_since: reader.option(Stamp::read)?,
            key_form: reader.u32("key form")?,
            last_error: reader
                .option(|reader| Ok((reader.log_time("time")?, reader.text(CAUSE_BYTES_MAX, "cause")?)))?,
            stop: reader.option(|reader| Ok((Stamp::read(reader)?, Stop::read(reader)?)))?,
        })
    }

    /// Returns when the destination may first have acted, apart from a running attempt.
    fn uncertain_since(&self, message: &Message, tracking: Tracking) -> Option<Stamp> {
        // A safe request has no effect at its destination.
        if message.request.is_safe() {
            return None;
        }
        let is_untracked = !tracking.covers(message) && !planted!("untracked-message-certain");
        if !is_untracked {
            return self.uncertain_since;
        }
        // An attempt may have begun as soon as the message was sent. The service clock of that moment is not on record,
        // and with the maximum in its place only the time of day decides the age.
        let clock = self.uncertain_since.map_or(u64::MAX, |since| since.clock);
        Some(Stamp { time: message.sent_at, clock })
    }

    pub(super) fn history(&self, message: &Message, tracking: Tracking) -> History {
        let mut history = History::default();
        history.attempts = self.count;
        history.is_running = self.running.is_some();
        history.is_uncertain = self.uncertain_since(message, tracking).is_some();
        history.last_error = self.last_error.clone();
        match self.stop {
            Some((at, Stop::Deadline)) => history.deadline = Some(at.time),
            Some((_, Stop::ByMachine | Stop::ByAdmin)) => history.is_cancelled = true,
            None => {}
        }
        history
    }
}

/// What a [`Report`] leads to.
pub(crate) enum Progressed {
    Reply(Reply),
    /// The delivery has ended, but nothing is stored yet. If the answer cannot be taken, the attempt thus stays
    /// uncertain.
    Answer(Box<Ended>),
}

/// An answer on its way to the handler.
pub(crate) struct Ended {
    pub answer: Answer,
    /// The service clock until which the handler must wait for attempts that may still be running.
    pub quiet_at: u64,
}

impl System {
    /// Returns whether the feature level has this module's tables.
    pub fn tracks_attempts(&self) -> bool {
        self.level() >= FeatureLevel::ATTEMPTS
    }

    /// Raises the feature level. If the service has had destinations without this module's tables, its worker may be of
    /// an earlier release. Tracking then starts only when a worker makes a report.
    pub fn raise_level(&mut self, level: FeatureLevel) {
        let may_have_earlier_worker = !self.tracks_attempts() && self.declaration().is_some();
        self.registers.level = level;
        if may_have_earlier_worker {
            self.stop_tracking();
        }
    }

    /// Tracks the messages from now on, unless the service does so already or is a copy that has never delivered.
    pub fn start_tracking(&mut self) {
        if self.outbox.tracking == Tracking::NotStarted {
            self.track_new_messages();
        }
    }

    /// Notes that an import brings messages, of whose attempts a worker that was here first knows nothing.
    pub(super) fn forget_tracking(&mut self) {
        if let Tracking::After(_) = self.outbox.tracking {
            self.set_tracking(Tracking::NotStarted);
        }
    }

    /// Notes that a worker delivers without recording its attempts.
    pub fn stop_tracking(&mut self) {
        if self.tracks_attempts() && self.outbox.tracking != Tracking::Suspended {
            self.set_tracking(Tracking::Suspended);
        }
    }

    /// Notes that a worker records its attempts.
    pub fn resume_tracking(&mut self) {
        if !matches!(self.outbox.tracking, Tracking::After(_)) {
            self.track_new_messages();
        }
    }

    fn track_new_messages(&mut self) {
        if !self.awaits_resume() {
            self.set_tracking(Tracking::After(self.outbox.last_id));
        }
    }

    fn set_tracking(&mut self, tracking: Tracking) {
        self.outbox.tracking = tracking;
        match tracking {
            Tracking::NotStarted => _ = self.store.delete(&[UNTRACKED]),
            Tracking::Suspended => self.store.put(&[UNTRACKED], &u64::MAX.to_le_bytes()),
            Tracking::After(id) => self.store.put(&[UNTRACKED], &id.to_le_bytes()),
        }
    }

    fn delivery(&self, record: &Record) -> Delivery {
        self.decoded(&record.key(DELIVERIES), Delivery::read).unwrap_or_default()
    }

    fn save_delivery(&mut self, record: &Record, delivery: &Delivery) {
        self.store.put(&record.key(DELIVERIES), &Writer::encode(|out| delivery.write(out)));
    }

    /// Puts a new message into the queue of its order key.
    pub(super) fn take_turn(&mut self, record: &Record, queue: Queue) {
        self.store.put(&key(TURNS, &[&queue, &record.message.key.id.to_be_bytes()]), &[]);
        self.save_delivery(record, &Delivery { turn: Some(queue), ..Delivery::default() });
    }

    /// Returns whether the handler has succeeded for all earlier messages with the order key of this one.
    pub(super) fn has_turn(&self, destination: &str, id: u64) -> bool {
        let delivery = self.decoded(&numbered(DELIVERIES, destination, id), Delivery::read);
        let Some(queue) = delivery.and_then(|delivery| delivery.turn) else { return true };
        let first = self.first_in_queue(&key(TURNS, &[&queue]));
        first.is_none_or(|first| first == id) || planted!("answer-overtakes")
    }

    /// Drops the entry of a removed message, and passes its turn on.
    pub(super) fn forget_delivery(&mut self, record: &Record) {
        let Some(delivery) = self.decoded(&record.key(DELIVERIES), Delivery::read) else { return };
        self.store.delete(&record.key(DELIVERIES));
        self.cancel_timer(&record.job().timer());

        let Some(queue) = delivery.turn else { return };
        self.store.delete(&key(TURNS, &[&queue, &record.message.key.id.to_be_bytes()]));
        let Some(next_id) = self.first_in_queue(&key(TURNS, &[&queue])) else { return };
        match self.message(&record.message.destination, next_id) {
            Some((next, MessageState::Held(_))) => self.set_message_timer(&next, self.delivery(&next).quiet_at()),
            Some((next, MessageState::Waiting)) => self.release(&next),
            _ => {}
        }
    }

    /// Restarts the count of a message's attempts.
    pub(super) fn reset_attempts(&mut self, record: &Record) {
        let delivery = self.delivery(record);
        if delivery.count > 0 {
            // A running attempt is the first of the new count.
            let count = if delivery.running.is_some() { 1 } else { 0 };
            self.save_delivery(record, &Delivery { count, ..delivery });
        }
    }

    /// Records a worker's report about a message that is ready.
    pub fn progress(&mut self, record: &Record, report: &Report, now: Stamp) -> Progressed {
        let mut delivery = self.delivery(record);
        let (effect, conclusion) = match &report.event {
            Event::Begin { within_ms, key_form } => {
                let until = now.after((*within_ms).into()).clock;
                return Progressed::Reply(self.begin(record, delivery, report.attempt, now, until, *key_form));
            }
            Event::End(effect, conclusion) => (*effect, conclusion),
        };

        let is_result = matches!(conclusion, Conclusion::Result(_));
        if delivery.last != report.attempt && !is_result {
            // Another attempt has overtaken this one, and has already counted it as uncertain.
            return Progressed::Reply(delivery.pending(true));
        }

        // End the running attempt. There is none if the report is a repeated one.
        let began = delivery.running.take().map(|(began, _)| began);
        let was_running = began.is_some();
        if was_running
            && let Effect::Ongoing(ms) = effect
            && !planted!("failure-overtakes-lost-attempt")
        {
            delivery.others_until = delivery.others_until.max(now.after(ms.into()).clock);
        }
        if was_running && effect == Effect::Skipped {
            delivery.count = delivery.count.saturating_sub(1);
        }

        // Every conclusion but a retry gives an answer.
        let is_uncertain = delivery.uncertain_since(&record.message, self.outbox.tracking).is_some();
        if let Some(mut answer) = report.answer(delivery.count, is_uncertain && !planted!("refusal-hides-attempt")) {
            if let Some(details) = &mut answer.details {
                details.is_uncertain &= !record.message.request.is_safe();
            }
            // Only a failure waits for the attempts that may still be on their way.
            let quiet_at = if answer.result.is_ok() { 0 } else { delivery.quiet_at() };
            return Progressed::Answer(Box::new(Ended { answer, quiet_at }));
        }

        if let Some(began) = began
            && let Conclusion::Retry(cause) = conclusion
        {
            if effect.may_have_acted() {
                delivery.uncertain_since.get_or_insert(began);
            }
            if effect != Effect::Skipped {
                delivery.last_error = Some((now.time, cause.clone()));
            }
            self.save_delivery(record, &delivery);
        }
        if self.leave_to_timer_if_stopped(record, &delivery, now) {
            return Progressed::Reply(Reply::Done);
        }
        Progressed::Reply(delivery.pending(false))
    }

    /// Decides whether a worker may make an attempt, which will be over by the service clock `until`, and records it.
    fn begin(
        &mut self,
        record: &Record,
        mut delivery: Delivery,
        id: AttemptId,
        now: Stamp,
        until: u64,
        key_form: u32,
    ) -> Reply {
        // A repeated request may be a late copy, so its attempt may be on its way even if the message was stopped
        // since.
        let is_repeated = delivery.last == id && delivery.running.is_some();
        if !is_repeated {
            if self.leave_to_timer_if_stopped(record, &delivery, now) {
                return Reply::Done;
            }
            let is_held_back = !self.may_deliver_to(&record.message.destination);
            let is_next = delivery.last.number.checked_add(1) == Some(id.number);
            if is_held_back || !is_next {
                return delivery.pending(is_held_back || delivery.running.is_some());
            }

            // The new attempt overtakes a running one, which may have acted and may still be on its way.
            if let Some((overtaken_began, overtaken_until)) = delivery.running
                && !planted!("overtaken-attempt-forgotten")
            {
                delivery.uncertain_since.get_or_insert(overtaken_began);
                delivery.others_until = delivery.others_until.max(overtaken_until);
            }
            // `key_form` is a digest of the place and format of the idempotency key in the request. Once an attempt may
            // have acted, the record keeps its form, because the destination recognises a repeat only in that form.
            if delivery.uncertain_since.is_none() {
                delivery.key_form = key_form;
            }
            delivery.running = Some((now, until));
            delivery.last = id;
            delivery.count = delivery.count.saturating_add(1);
            self.save_delivery(record, &delivery);
        }

        let uncertain_since = delivery.uncertain_since(&record.message, self.outbox.tracking);
        Reply::Granted {
            count: delivery.count,
            uncertain_for_ms: uncertain_since.map(|since| since.age_ms(now)),
            is_key_changed: uncertain_since.is_some() && delivery.key_form != key_form,
        }
    }

    /// Returns whether a message is stopped. If so, this sets its timer, whose job passes the failure to the machine.
    fn leave_to_timer_if_stopped(&mut self, record: &Record, delivery: &Delivery, now: Stamp) -> bool {
        let is_stopped = delivery.is_stopped(now) && !planted!("stopped-message-sent");
        if is_stopped {
            self.set_message_timer(record, delivery.quiet_at());
        }
        is_stopped
    }

    /// Returns the message with this id, whatever its destination is.
    pub fn find_message(&self, id: u64) -> Option<(Record, MessageState)> {
        let has_message = |destination: &&String| self.store.get(&numbered(MESSAGES, destination, id)).is_some();
        let destination = self.outbox.backlogs.keys().find(has_message)?;
        self.message(destination, id)
    }

    /// Lets no attempt begin after a delay. The earliest stop counts. The message must not have an answer.
    pub fn stop(&mut self, record: &Record, stop: Stop, delay_ms: u64, now: Stamp) {
        let mut delivery = self.delivery(record);
        let at = now.after(delay_ms.min(DEADLINE_MS_MAX));
        let is_earliest = delivery.stop.is_none_or(|(other, _)| at.clock < other.clock);
        if is_earliest && !delivery.is_stopped(now) {
            delivery.stop = Some((at, stop));
            self.save_delivery(record, &delivery);
            self.set_message_timer(record, at.clock);
        }
    }

    /// Returns the failure of a message without an answer, once it is stopped and no attempt is on its way. A running
    /// attempt gets its time, because it may bring the real answer. Until then, this sets the timer again.
    pub fn failure_of_stopped(&mut self, record: &Record, now: Stamp) -> Option<Ended> {
        let delivery = self.delivery(record);
        let (at, stop) = delivery.stop?;
        let quiet_at = if planted!("stop-overtakes-attempt") { 0 } else { delivery.quiet_at() };
        if !at.has_come(now) {
            self.set_message_timer(record, at.clock);
            return None;
        }
        if now.clock < quiet_at {
            self.set_message_timer(record, quiet_at);
            return None;
        }

        if !self.outbox.tracking.covers(&record.message) {
            // A worker that does not ask before it sends may hold the message.
            self.next_generation();
        }
        let is_uncertain = delivery.uncertain_since(&record.message, self.outbox.tracking).is_some()
            || (delivery.running.is_some() && !record.message.request.is_safe());
        let reason = match &delivery.last_error {
            Some((_, cause)) => format!("{}; the last error was: {cause}", stop.reason()),
            None => stop.reason().to_owned(),
        };
        let mut answer = record.message.answer(Err(reason));
        answer.details = Some(Details::new(delivery.count, is_uncertain, None));
        Some(Ended { answer, quiet_at: 0 })
    }

    /// Returns an answer that was held.
    pub fn held_answer(&self, record: &Record, answer: Answer) -> Ended {
        Ended { answer, quiet_at: self.delivery(record).quiet_at() }
    }

    /// Returns whether the handler may get an answer now.
    pub fn may_handle(&self, Ended { answer, quiet_at }: &Ended) -> bool {
        self.registers.clock >= *quiet_at && self.has_turn(&answer.destination, answer.key.id)
    }

    /// Ends the delivery of a message, and keeps its answer until the handler may get it.
    pub fn hold(&mut self, record: &Record, Ended { answer, quiet_at }: Ended) {
        self.save_delivery(record, &Delivery { running: None, others_until: quiet_at, ..self.delivery(record) });
        self.set_answer(record, &MessageState::Held(answer));
        if self.has_turn(&record.message.destination, record.message.key.id) {
            self.set_message_timer(record, quiet_at);
        } else {
            // `forget_delivery` sets the timer when it passes the turn to this message.
            self.cancel_timer(&record.job().timer());
        }
    }

    /// Sets the timer of a message to this service clock.
    fn set_message_timer(&mut self, record: &Record, clock: u64) {
        let delay_ms = clock.saturating_sub(self.registers.clock).div_ceil(1000);
        self.set_timer(&record.job().timer(), delay_ms);
    }

    /// Validates an entry of one of this module's tables.
    pub(super) fn restore_delivery(&mut self, key: &[u8], value: &Bytes) -> Result<(), &'static str> {
        let is_valid = Reader::decode(value.clone(), |reader| match key {
            [UNTRACKED] => {
                let id = u64::from_le_bytes(reader.array("id")?);
                let tracking = if id == u64::MAX { Tracking::Suspended } else { Tracking::After(id) };
                let previous = std::mem::replace(&mut self.outbox.tracking, tracking);
                Ok(previous == Tracking::NotStarted)
            }
            [DELIVERIES, rest @ ..] => Delivery::read(reader).map(|_| is_numbered(rest)),
            [TURNS, rest @ ..] => Ok(rest.len() == size_of::<(Queue, u64)>()),
            _ => Ok(false),
        });
        if is_valid == Ok(true) { Ok(()) } else { Err("malformed entry of a delivery") }
    }
}
