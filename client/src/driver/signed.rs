//! The driver's part in the Byzantine model: it carries out the actions of the [`SignedSession`].

use std::time::{Duration, Instant};

use lockstep_session::signed::{Hint, Obstacle, Response, SignedAction, SignedSession};
use lockstep_session::{Input, Micros, Target};
use lockstep_wire::{convert, v1};
use tracing::warn;

use super::{BATCH, Call, Driver, Protocol, timeout_ms};

impl Driver {
    /// Lets the other callers that the last receipt has woken submit their next requests. Every replica verifies each
    /// frame, so a frame for each caller would cost far more than this pause.
    pub(super) async fn gather(&mut self, calls: &mut Vec<Call>) {
        tokio::task::yield_now().await;
        for _ in 0..BATCH {
            let Ok(call) = self.calls.try_recv() else { break };
            calls.push(call);
        }
    }

    /// Records the replica's status, and passes its response to the session.
    pub(super) fn on_response(&mut self, target: Target, response: Response, status: Option<&str>) {
        self.active = true;
        match (&response, status) {
            (Response::Hint(_, Hint::Unauthorized), _) => self.pool.record_key_refused(target),
            (_, Some(status)) => self.pool.record_status(target, status),
            (Response::Epochs(..) | Response::Announced(_) | Response::Recalled(..), None) => {}
            (_, None) => self.pool.answered_signed(target),
        }
        self.with_signed(|session, now| session.receive(now, target, response));
    }

    /// Tells a signed session what the pool knows about the endpoints.
    pub(super) fn describe_endpoints(&mut self) {
        if let Protocol::Signed(session, _) = &mut self.protocol {
            session.set_connecting(self.pool.is_connecting());
            session.set_untried(self.pool.untried_endpoints());
            session.set_suggested(self.pool.suggested_targets());
        }
    }

    /// Returns the reason why a signed session does not accept valid receipts.
    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        let Protocol::Signed(session, _) = &self.protocol else { return None };
        session.obstacle()
    }

    /// Looks for more voters while a receipt lacks a quorum, as those of release 0.1.1 do.
    pub(super) fn seek_quorum(&mut self) {
        let Protocol::Signed(session, _) = &self.protocol else { return };
        let lacks_quorum = matches!(session.obstacle(), Some(Obstacle::Unconfirmed(_)));
        if lacks_quorum && !self.pool.is_connecting() {
            self.pool.fan_out(session.history().newest().quorum(), Instant::now());
            self.describe_endpoints();
        }
    }

    /// Calls the signed session and carries out its actions. It does nothing in the crash model.
    pub(super) fn with_signed(&mut self, call: impl FnOnce(&mut SignedSession, Micros) -> Vec<SignedAction>) {
        let now = self.micros(Instant::now());
        let Protocol::Signed(session, signing) = &mut self.protocol else { return };
        let actions = call(session, now);
        // Store the membership changes first, because a program may exit as soon as its call completes.
        signing.remember(session);

        let mut forgotten = Vec::new();
        for action in actions {
            match action {
                SignedAction::Send { target, number, timeout, frame } => {
                    let service_id = self.pool.service().map(|id| convert::id_bytes(id.as_bytes())).unwrap_or_default();
                    let request = v1::SubmitRequest {
                        id: number.0,
                        service_id,
                        timeout_ms: timeout_ms(timeout),
                        frame: frame.as_bytes().clone(),
                    };
                    self.pool.submit(target, request);
                }
                SignedAction::FetchEpochs { target, number, epoch } => self.pool.fetch_epochs(target, number, epoch),
                SignedAction::Complete { ticket, outcome, proof, is_recalled } => {
                    if let Some(abandoned) = self.complete(ticket, outcome, proof, is_recalled) {
                        forgotten.push(abandoned);
                    }
                }
                SignedAction::Invalid { target, error } => self.on_invalid_receipt(target, &error.to_string()),
                SignedAction::WakeAt(at) => self.wake_at = Some(self.started + Duration::from_micros(at)),
                SignedAction::Closed => self.closed = true,
            }
        }
        for ticket in forgotten {
            self.step(Input::Forget { ticket });
        }
    }

    fn on_invalid_receipt(&mut self, target: Target, error: &str) {
        self.pool.record_status(target, &format!("invalid receipt: {error}"));
        if let (Protocol::Signed(_, signing), Some(endpoint)) = (&self.protocol, self.pool.name(target)) {
            let count = signing.count_invalid_receipt(&endpoint);
            // A faulty replica must not be able to flood the log.
            if count.is_power_of_two() {
                warn!(endpoint, error, count, "invalid receipt");
            }
        }
    }
}
