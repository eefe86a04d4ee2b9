//! Lets a test play the destinations.

use super::delivery::Delivery;
use super::tasks::{SOON, Task};
use super::{Failure, Service, rules};
use crate::{Answer, Message};

/// A message that waits for its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sent {
    /// What [`Context::send`](crate::Context::send) returned.
    pub id: u64,
    /// The name of the destination.
    pub destination: String,
    /// The request.
    pub message: Message,
}

impl Service {
    /// Returns the messages that a worker could deliver now or is delivering, by id. A message waits until the handler
    /// has succeeded for the earlier ones with its order key.
    pub fn messages(&self) -> Vec<Sent> {
        let ready = self.pending.deliveries.values().filter(|it| self.is_ready(it));
        ready.map(|it| it.sent.clone()).collect()
    }

    /// Answers a message. If the handler fails, [`advance`](Self::advance) passes the answer to it again.
    ///
    /// The handler gets an uncertain failure for a status from 500, and for any status but 2xx after a
    /// [lost response](Self::lose_response).
    ///
    /// # Panics
    /// If the message is not among [`messages`](Self::messages), or no worker could report this answer.
    #[track_caller]
    pub fn answer(&mut self, id: u64, status: u16, body: impl AsRef<[u8]>) -> Result<(), Failure> {
        self.answer_with_headers(id, status, &[], body)
    }

    /// Is [`answer`](Self::answer) with headers.
    #[track_caller]
    pub fn answer_with_headers(
        &mut self,
        id: u64,
        status: u16,
        headers: &[(&str, &str)],
        body: impl AsRef<[u8]>,
    ) -> Result<(), Failure> {
        let headers = headers.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.to_string())).collect();
        let answer = Answer { status, headers, body: body.as_ref().to_vec(), ..Answer::default() };
        rules::check_answer(&answer).expect("invalid answer");
        self.attempt(id).respond(answer);
        self.perform(Task::Answer(id))
    }

    /// Gives up after an attempt on which the destination may have acted, and is otherwise like
    /// [`answer`](Self::answer).
    #[track_caller]
    pub fn fail(&mut self, id: u64, reason: &str) -> Result<(), Failure> {
        let delivery = self.attempt(id);
        delivery.lose();
        delivery.give_up(reason);
        self.perform(Task::Answer(id))
    }

    /// Is [`fail`](Self::fail) for an attempt that did not reach the destination. The failure is certain, unless an
    /// earlier response was lost.
    #[track_caller]
    pub fn fail_unsent(&mut self, id: u64, reason: &str) -> Result<(), Failure> {
        self.attempt(id).give_up(reason);
        self.perform(Task::Answer(id))
    }

    /// Makes an attempt on which the destination may have acted, but whose response is lost. The delivery goes on.
    #[track_caller]
    pub fn lose_response(&mut self, id: u64) {
        self.attempt(id).lose();
        if self.pending.deliveries[&id].is_stopped(self.clock) {
            self.pending.schedule(Task::Answer(id), self.clock + SOON);
        }
    }

    /// Begins an attempt, which runs until another of these methods ends it. A deadline or a cancellation waits for it.
    #[track_caller]
    pub fn begin_attempt(&mut self, id: u64) {
        self.attempt(id);
    }

    fn is_ready(&self, delivery: &Delivery) -> bool {
        delivery.is_open(self.clock) && self.pending.has_turn(&delivery.sent)
    }

    /// Returns a delivery with a running attempt.
    #[track_caller]
    fn attempt(&mut self, id: u64) -> &mut Delivery {
        let is_ready = self.pending.deliveries.get(&id).is_some_and(|it| self.is_ready(it));
        let Some(delivery) = self.pending.deliveries.get_mut(&id).filter(|_| is_ready) else {
            panic!("message {id} is not ready for an answer")
        };
        delivery.begin();
        delivery
    }
}
