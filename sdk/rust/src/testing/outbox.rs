//! Lets a test play the destinations.

use std::collections::BTreeSet;

use super::tasks::Task;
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
    /// Returns the messages that a worker could deliver now, by id. Of those with one order key, that is the first.
    pub fn messages(&self) -> Vec<Sent> {
        let mut keys = BTreeSet::new();
        let messages = self.pending.messages.iter();
        let ready = messages
            .filter(|&it| it.message.order_key.is_empty() || keys.insert((&it.destination, &it.message.order_key)));
        ready.cloned().collect()
    }

    /// Answers a message. If the handler fails, [`advance`](Self::advance) passes the answer to it again.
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
        self.settle(id, answer)
    }

    /// Gives up the delivery of a message, and is otherwise like [`answer`](Self::answer).
    #[track_caller]
    pub fn fail(&mut self, id: u64, reason: &str) -> Result<(), Failure> {
        self.settle(id, Answer { failure: Some(reason.to_owned()), ..Answer::default() })
    }

    #[track_caller]
    fn settle(&mut self, id: u64, answer: Answer) -> Result<(), Failure> {
        let Some(Sent { destination, message, .. }) = self.messages().into_iter().find(|sent| sent.id == id) else {
            panic!("message {id} is not ready for an answer")
        };
        self.pending.messages.retain(|sent| sent.id != id);
        self.pending.answers.insert(id, Answer { id, destination, tag: message.tag, ..answer });
        self.perform(Task::Answer(id))
    }
}
