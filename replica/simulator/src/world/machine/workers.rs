//! Delivery workers, and the destinations that they reach.
//!
//! The workers deliver the same messages without knowing of each other. They crash and give up, and copies of their
//! requests arrive late. Like the real worker, each fetches a ticket only once, so a missing one stalls the outbox.

use lockstep_machine::MachineView;
use lockstep_types::FailureCode;
use lockstep_types::control::Cursor;
use lockstep_types::outbox::{DeliveryKey, HttpResponse, Message, MessageState};

use super::*;
use crate::machine::application::{ITSELF, PROVIDER};

/// The number of workers.
pub(super) const WORKERS: usize = 2;
/// The identity that they share.
pub(super) const WORKER_NAME: &str = "worker";
/// The most messages to one destination in a page.
const PAGE_MESSAGES: u32 = 4;

/// The memory of a worker's process.
#[derive(Default)]
pub(super) struct Worker {
    generation: u64,
    /// The last ticket that it has fetched for each destination.
    tickets: BTreeMap<String, u64>,
    /// The messages whose answers are not settled, by id.
    deliveries: BTreeMap<u64, Delivery>,
}

struct Delivery {
    message: Message,
    result: Option<Result<HttpResponse, String>>,
}

impl Worker {
    pub(super) fn fetch(&mut self, view: &MachineView) {
        let cursor = |name| Cursor::new(name, self.tickets.get(name).copied().unwrap_or(0), PAGE_MESSAGES);
        let page = view.fetch(&[PROVIDER, ITSELF].map(cursor));
        if page.generation > self.generation {
            *self = Worker { generation: page.generation, ..Worker::default() };
            return self.fetch(view);
        }
        for (message, state) in page.messages {
            let MessageState::Ready(ticket) = state else { panic!("{} is fetched as {state:?}", message.key) };
            self.tickets.insert(message.destination.clone(), ticket);
            self.deliveries.insert(message.key.id, Delivery { message, result: None });
        }
    }

    pub(super) fn on_outcome(&mut self, call: &Call, outcome: &LogOutcome) {
        match (call, outcome) {
            (Call::Control(_, Control::Answer(answers)), LogOutcome::Replied { reply }) => {
                for (answer, _) in answers.iter().zip(reply).filter(|(_, is_settled)| **is_settled == 1) {
                    self.deliveries.remove(&answer.key.id);
                }
            }
            (Call::Command(_, Command::Idempotent { key, .. }), _) => {
                if let Some(delivery) = DeliveryKey::parse(key).and_then(|key| self.deliveries.get_mut(&key.id)) {
                    delivery.result = delivery.result.take().or_else(|| result_of(outcome));
                }
            }
            _ => {}
        }
    }
}

/// Returns the result of an attempt at a Lockstep destination, or `None` if the worker must try again.
fn result_of(outcome: &LogOutcome) -> Option<Result<HttpResponse, String>> {
    let response = |status, body: &Bytes| Some(Ok(HttpResponse::new(status, Vec::new(), body.clone())));
    match outcome {
        LogOutcome::Replied { reply } => response(200, reply),
        LogOutcome::Failed { failure } if failure.code == FailureCode::Rejected => response(422, &failure.detail),
        LogOutcome::Failed { failure } if failure.code == FailureCode::KeyReused => Some(Err("unknown".into())),
        _ => None,
    }
}

impl World {
    /// Makes one attempt for each of a worker's messages, reports the results, and asks for more messages.
    pub(super) fn work(&mut self, worker: usize) {
        let next = self.random.around(self.plan.second / 2);
        self.schedule(next, WorkloadEvent::Work { worker });
        let has_faults = self.phase == Phase::Chaos;
        if has_faults && self.random.percent(5) {
            self.trace.line(self.now, format_args!("worker {worker} crashes"));
            let lost = std::mem::take(&mut self.workload.workers[worker]);
            self.count_if(!lost.deliveries.is_empty(), Kind::WorkerCrash);
        }
        let (caller, mut calls, mut answers) = (Caller::new(WORKER_NAME, CallerRole::Write), Vec::new(), Vec::new());
        for Delivery { message, result } in self.workload.workers[worker].deliveries.values_mut() {
            match self.random.below(20) {
                _ if result.is_some() => {}
                0 if has_faults => *result = Some(Err("too many attempts".into())),
                // The destination is down.
                1..6 if has_faults => {}
                _ if message.destination == ITSELF => {
                    let (key, body) = (message.key.to_string().into(), message.request.body.clone());
                    calls.push(Call::Command(caller.clone(), Command::Idempotent { key, body }));
                }
                // Each attempt gets another response, so the ledger shows which one the handler has seen.
                _ => *result = Some(Ok(HttpResponse::new(200, Vec::new(), self.random.bytes().to_vec()))),
            }
            answers.extend(result.clone().map(|result| message.answer(result)));
        }
        calls.extend((!answers.is_empty()).then_some(Call::Control(caller, Control::Answer(answers))));
        let target = self.victim();
        calls.into_iter().for_each(|call| self.send_call(0, target, Call::OfWorker(worker, Box::new(call))));
        if !self.machine_checker().backlog().is_empty() {
            self.schedule(next / 2, WorkloadEvent::Arrive { target, call: Call::Fetch(worker) });
        }
    }
}
