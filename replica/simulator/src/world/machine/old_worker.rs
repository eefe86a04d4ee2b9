//! A worker of release 0.1.2, for the runs that model an upgrade. It records no attempts, takes any refusal for the
//! answer, and repeats a message however old its key is.

use lockstep_types::control::Cursor;
use lockstep_types::outbox::{HttpResponse, Message, MessageState};

use super::provider::Sight;
use super::workers::{DESTINATIONS, Pending, TIMEOUT};
use super::*;
use crate::checkers::Permit;

/// The most messages to one destination in a page.
const PAGE_MESSAGES: u32 = 4;
/// The number of attempts after which it gives up.
const ATTEMPTS_MAX: u32 = 5;

/// What the worker holds.
#[derive(Default)]
pub(super) struct OldWorker {
    /// The last ticket that it has fetched for each destination. A missing ticket thus stalls the outbox.
    tickets: BTreeMap<String, u64>,
    /// The messages whose answers are not settled, by id.
    deliveries: BTreeMap<u64, Delivery>,
}

struct Delivery {
    message: Message,
    attempts: u32,
    result: Option<Result<HttpResponse, String>>,
}

impl World {
    fn old_worker(&mut self, worker: usize) -> &mut OldWorker {
        self.workload.workers[worker].old.as_mut().expect("the worker is of the earlier release")
    }

    /// Sends each message that is not on its way, reports the results, and asks for more messages.
    pub(super) fn work_as_old(&mut self, worker: usize) -> Result<(), Violation> {
        let Worker { old, pending, .. } = &self.workload.workers[worker];
        let mut unsent = Vec::new();
        let mut answers = Vec::new();
        for (id, Delivery { message, result, .. }) in old.iter().flat_map(|old| &old.deliveries) {
            match result {
                Some(result) => answers.push(message.answer(result.clone())),
                None if pending.values().any(|request| matches!(request, Pending::OldAttempt(sent) if sent == id)) => {}
                None => unsent.push(message.clone()),
            }
        }
        for message in unsent {
            self.send_message(worker, Pending::OldAttempt(message.key.id), &message, Permit::None, TIMEOUT)?;
        }
        if !answers.is_empty() {
            let ids = answers.iter().map(|answer| answer.key.id).collect();
            self.report(worker, Pending::OldAnswers(ids), Control::Answer(answers));
        }
        self.call_service(worker, Pending::OldPage, Call::Fetch, self.plan.second);
        Ok(())
    }

    pub(super) fn take_old_page(&mut self, worker: usize, replica: usize) {
        let tickets = &self.old_worker(worker).tickets;
        let cursors =
            DESTINATIONS.map(|name| Cursor::new(name, tickets.get(name).copied().unwrap_or(0), PAGE_MESSAGES));
        let Ok(page) = try_reading(|| self.hosts[replica].runtime.view.fetch(&cursors)) else { return };
        if page.generation > self.workload.workers[worker].generation {
            self.workload.workers[worker].generation = page.generation;
            *self.old_worker(worker) = OldWorker::default();
            return self.take_old_page(worker, replica);
        }
        let OldWorker { tickets, deliveries } = self.old_worker(worker);
        for (message, state) in page.messages {
            let MessageState::Ready(ticket) = state else { panic!("{} is fetched as {state:?}", message.key) };
            tickets.insert(message.destination.clone(), ticket);
            deliveries.insert(message.key.id, Delivery { message, attempts: 0, result: None });
        }
    }

    pub(super) fn end_old_attempt(&mut self, worker: usize, id: u64, sight: Sight) {
        let Some(delivery) = self.old_worker(worker).deliveries.get_mut(&id) else { return };
        delivery.attempts += 1;
        delivery.result = match sight {
            Sight::Response(response) if !matches!(response.status, 409 | 429 | 500..) => Some(Ok(response)),
            _ => (delivery.attempts >= ATTEMPTS_MAX).then(|| Err("too many attempts".into())),
        };
    }

    pub(super) fn settle_old_answers(&mut self, worker: usize, ids: &[u64], outcome: &LogOutcome) {
        let LogOutcome::Replied { reply } = outcome else { return };
        for (id, _) in ids.iter().zip(reply).filter(|(_, is_settled)| **is_settled == 1) {
            self.old_worker(worker).deliveries.remove(id);
        }
    }
}
