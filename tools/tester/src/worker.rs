//! Plays the delivery worker, which records its attempts in the log.

use std::collections::BTreeMap;

use lockstep_machine::Sandbox;
use lockstep_types::FeatureLevel;
use lockstep_types::attempt::{AttemptId, Conclusion, Effect, Event, Reply, Report};
use lockstep_types::control::{Control, Cursor};
use lockstep_types::outbox::{Message, MessageState};

use crate::requests::{Answer, AnswerKind};

/// Returns the request with which a worker would report this answer, unless no attempt at the message may begin.
pub(crate) fn report(sandbox: &Sandbox, message: &Message, answer: &Answer) -> Option<Control> {
    if !records_attempts(sandbox) {
        return Some(Control::Answer(vec![message.answer(answer.result.clone())]));
    }
    // Asking for the next attempt takes a block, so it happens on a clone.
    let attempt = next_attempt(&mut sandbox.clone(), message)?;
    // A Lockstep service records each result under the message's key, so any response speaks for all attempts.
    let is_lockstep = message.key.lane.is_some();
    let (effect, conclusion) = match (answer.result.clone(), answer.kind) {
        (Ok(response), _) if is_lockstep || response.status / 100 == 2 => {
            (Effect::Possible, Conclusion::Result(response))
        }
        (Ok(response), _) if response.status / 100 == 3 => (Effect::Possible, Conclusion::Refusal(response)),
        (Ok(response), _) if response.status < 500 => (Effect::None, Conclusion::Refusal(response)),
        (Ok(response), _) => {
            (Effect::Possible, Conclusion::GiveUp(format!("status {}", response.status), Some(response)))
        }
        (Err(cause), AnswerKind::Lost) => (Effect::Possible, Conclusion::Retry(cause)),
        (Err(reason), AnswerKind::Unsent) => (Effect::None, Conclusion::GiveUp(reason, None)),
        (Err(reason), AnswerKind::Final) => (Effect::Possible, Conclusion::GiveUp(reason, None)),
    };
    let report = |event| Report { destination: message.destination.clone(), key: message.key, attempt, event };
    Some(Control::Report([Event::begin(0), Event::End(effect, conclusion)].map(report).into()))
}

/// Begins attempts that do not end. Deadlines and cancellations wait for those, so only an answer ends a delivery.
#[derive(Debug, Default)]
pub(crate) struct Staller {
    /// The last ticket of each destination whose message has such an attempt.
    tickets: BTreeMap<String, u64>,
}

impl Staller {
    /// Begins an attempt at each message that has become ready.
    pub fn stall(&mut self, sandbox: &mut Sandbox) {
        if !records_attempts(sandbox) {
            return;
        }
        let status = sandbox.executor().view().outbox_status();
        if status.is_paused {
            let _ = sandbox.control(&Control::Pause(false));
        }
        for destination in status.backlogs.into_iter().map(|backlog| backlog.destination) {
            let ticket = self.tickets.entry(destination.clone()).or_default();
            loop {
                let cursor = Cursor::new(&destination, *ticket, u32::MAX);
                let page = sandbox.executor().view().fetch(&[cursor]).messages;
                let Some((_, MessageState::Ready(last))) = page.last() else { break };
                *ticket = *last;
                for (message, _) in &page {
                    if let Some(attempt) = next_attempt(sandbox, message) {
                        sandbox.report(message, attempt, Event::begin(u32::MAX));
                    }
                }
            }
        }
    }
}

fn records_attempts(sandbox: &Sandbox) -> bool {
    sandbox.executor().feature_level() >= FeatureLevel::ATTEMPTS
}

/// The service refuses the number 0, and names the last attempt unless the message is stopped.
fn next_attempt(sandbox: &mut Sandbox, message: &Message) -> Option<AttemptId> {
    match sandbox.report(message, AttemptId::default(), Event::begin(0)) {
        Reply::Pending { number, .. } => Some(AttemptId { number: number + 1, nonce: 0 }),
        _ => None,
    }
}
