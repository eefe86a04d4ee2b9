//! What a test service knows about the attempts at a message, and the answer that follows from them.

use std::time::Duration;

use super::Sent;
use super::limits::SAFE_METHODS;
use crate::Answer;

/// A message, until its handler has succeeded.
#[derive(Clone)]
pub struct Delivery {
    pub sent: Sent,
    /// Is set when the delivery has ended.
    pub answer: Option<Answer>,
    attempts: u32,
    is_running: bool,
    /// Whether the destination may have acted on an attempt that has ended.
    is_uncertain: bool,
    /// The time from which no attempt begins, and the reason.
    stop: Option<(Duration, &'static str)>,
}

impl Delivery {
    pub fn new(sent: Sent) -> Self {
        Delivery { sent, answer: None, attempts: 0, is_running: false, is_uncertain: false, stop: None }
    }

    /// Returns whether two messages must take turns.
    pub fn shares_queue(&self, other: &Sent) -> bool {
        let Sent { destination, message, .. } = &self.sent;
        !message.order_key.is_empty()
            && (destination, &message.order_key) == (&other.destination, &other.message.order_key)
    }

    pub fn is_stopped(&self, now: Duration) -> bool {
        self.stop.is_some_and(|(at, _)| at <= now)
    }

    /// Returns whether an attempt is running or may begin, apart from the message's turn.
    pub fn is_open(&self, now: Duration) -> bool {
        self.answer.is_none() && (self.is_running || !self.is_stopped(now))
    }

    /// Returns whether the stop counts, which only the earliest one does.
    pub fn stop(&mut self, at: Duration, reason: &'static str) -> bool {
        let counts = self.answer.is_none() && self.stop.is_none_or(|(earlier, _)| at < earlier);
        if counts {
            self.stop = Some((at, reason));
        }
        counts
    }

    /// Begins an attempt, unless one is running.
    pub fn begin(&mut self) {
        self.attempts += u32::from(!self.is_running);
        self.is_running = true;
    }

    /// Ends an attempt on which the destination may have acted.
    pub fn lose(&mut self) {
        self.is_running = false;
        self.is_uncertain = !SAFE_METHODS.contains(&&*self.sent.message.method);
    }

    /// Ends the delivery with a response. A status other than 2xx may speak only for the last attempt.
    pub fn respond(&mut self, response: Answer) {
        let status = response.status;
        let failure = match status {
            500.. => {
                self.lose();
                Some(format!("status {status}"))
            }
            200..300 => None,
            300..400 if !self.is_uncertain => {
                self.lose();
                None
            }
            _ => self.is_uncertain.then(|| format!("status {status}, but an earlier attempt may have acted")),
        };
        self.end(Answer { failure, ..response });
    }

    pub fn give_up(&mut self, reason: &str) {
        self.end(Answer { failure: Some(reason.to_owned()), ..Answer::default() });
    }

    /// Ends the delivery of a stopped message, unless a running attempt may still bring the response.
    pub fn end_if_quiet(&mut self) {
        if let (None, false, Some((_, reason))) = (&self.answer, self.is_running, self.stop) {
            let error = if self.attempts > 0 { "; the last error was: the response was lost" } else { "" };
            self.give_up(&format!("{reason}{error}"));
        }
    }

    fn end(&mut self, answer: Answer) {
        let has_failed = answer.failure.is_some();
        self.answer = Some(Answer {
            id: self.sent.id,
            destination: self.sent.destination.clone(),
            tag: self.sent.message.tag.clone(),
            status: if has_failed { 0 } else { answer.status },
            uncertain: self.is_uncertain && answer.status / 100 != 2,
            attempts: self.attempts,
            last_status: answer.status,
            ..answer
        });
    }
}
