//! Frames and their answers in transit between a client and a replica's engine.

use lockstep_engine::{FrameRefusal, Token};
use lockstep_proof::{Encoding, Receipt, verify};
use lockstep_session::signed::{FrameNumber, Hint};
use lockstep_session::{Input, Target};
use lockstep_types::Epoch;

use super::*;
use crate::world::travel;

/// The sender of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Client { client: usize, generation: u64, number: FrameNumber },
    Admin,
}

impl World {
    /// Schedules an event at the other end of a client's link, unless the message is lost.
    fn over_client_link(&mut self, event: Event) {
        let link = self.plan.client_links.clone();
        if !self.random.per_mille(link.loss) {
            let (delay, _) = travel(&link, &mut self.random, &mut self.counters);
            self.after(delay, event);
        }
    }

    pub(super) fn send_frame(&mut self, origin: Origin, host: usize, frame: Frame, timeout: Micros) {
        let forged = self.forge_old_receipt(origin, &frame);
        self.over_client_link(forged.unwrap_or(Event::Frame { origin, host, frame, timeout }));
    }

    /// Verifies a frame as the real host does, and passes it to the engine.
    pub(super) fn deliver_frame(
        &mut self,
        origin: Origin,
        host: usize,
        frame: Frame,
        timeout: Micros,
    ) -> Result<(), Violation> {
        let Ok(verified) = verify(self.genesis.service, &*self.scheme, frame.clone()) else {
            self.counters.add(Kind::ForeignFrame);
            return Ok(());
        };
        let name = self.hosts[host].name;
        let deadline = self.hosts[host].local(self.now).plus(timeout);
        let Some(process) = &mut self.hosts[host].running else {
            self.disconnect_client(origin, host);
            return Ok(());
        };
        self.trace.line(self.now, format_args!("{origin}→{name} frame {}", frame.id()));
        process.next_token += 1;
        let token = Token(process.next_token);
        process.waiting.insert(token, (origin, frame));
        self.handle(host, EngineEvent::Frame { token, frame: Box::new(verified), deadline })
    }

    pub(super) fn disconnect_client(&mut self, origin: Origin, host: usize) {
        if let Origin::Client { client, generation, .. } = origin {
            self.over_client_link(Event::ToClient { client, generation, host, responses: None });
        }
    }

    /// Checks an engine's answer to a frame, and sends it to the client.
    pub(super) fn answer(
        &mut self,
        host: usize,
        token: Token,
        answer: Result<Vec<Receipt>, FrameRefusal>,
    ) -> Result<(), Violation> {
        let name = self.hosts[host].name;
        let waiting = self.hosts[host].running.as_mut().and_then(|process| process.waiting.remove(&token));
        let Some((origin, frame)) = waiting else {
            return Err(Violation { property: "one answer per request", detail: format!("{name} answers twice") });
        };
        self.trace.line(self.now, format_args!("{name}→{origin} {} {:?}", frame.id(), answer.as_ref().map(Vec::len)));
        if self.hosts[host].is_correct() {
            for receipt in answer.iter().flatten() {
                self.checkers.on_receipt(&frame, receipt, &mut self.counters)?;
            }
        }
        let Origin::Client { client, generation, number } = origin else { return Ok(()) };
        let responses = match answer {
            Ok(receipts) => receipts.iter().map(|receipt| Response::Receipt(number, receipt.encode())).collect(),
            Err(FrameRefusal::Unauthorized) => vec![Response::Hint(number, Hint::Unauthorized)],
            Err(_) => vec![Response::Hint(number, Hint::Unavailable)],
        };
        self.over_client_link(Event::ToClient { client, generation, host, responses: Some(responses) });
        Ok(())
    }

    /// Answers a client's request for the membership changes from `epoch` on.
    pub(super) fn fetch_epochs(&mut self, client: usize, host: usize, number: FrameNumber, epoch: Epoch) {
        let history = self.hosts[host].engine().and_then(|engine| engine.history());
        let changes = match self.clients[client].eclipse {
            Some(_) => Some(Vec::new()),
            None => history.map(|history| history.changes_from(epoch).iter().map(Encoding::encode).collect()),
        };
        self.count_if(changes.as_ref().is_some_and(|changes| !changes.is_empty()), Kind::EpochsFetched);
        let generation = self.clients[client].generation;
        let responses = Some(vec![Response::Epochs(number, changes)]);
        self.over_client_link(Event::ToClient { client, generation, host, responses });
    }

    /// Passes a replica's responses to a client. `None` means that the connection has broken.
    pub(super) fn deliver_to_client(
        &mut self,
        client: usize,
        host: usize,
        responses: Option<Vec<Response>>,
    ) -> Result<(), Violation> {
        let target = Target(host as u32);
        let Some(responses) = responses else {
            return self.step_client(client, Input::Disconnected { target, unsent: Vec::new() });
        };
        let session = &mut self.clients[client].session;
        let actions = responses.into_iter().flat_map(|response| session.receive(self.now, target, response)).collect();
        self.carry_out(client, actions)
    }
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Client { client, .. } => write!(f, "c{client}"),
            Origin::Admin => f.write_str("admin"),
        }
    }
}
