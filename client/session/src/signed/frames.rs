//! Packs the session's attempts into signed frames.

use bytes::Bytes;
use lockstep_proof::{FRAME_BYTES_MAX, FRAME_REQUESTS_MAX, Frame, Request};
use lockstep_types::{Command, Digest, Epoch};

use super::{FrameNumber, SignedAction, SignedSession};
use crate::session::{Closing, Subject};
use crate::{AttemptId, Input, Micros, Operation, Target, Ticket};

/// An attempt that is not signed yet.
#[derive(Debug)]
pub(super) struct Queued {
    pub id: AttemptId,
    pub target: Target,
    timeout: Micros,
    /// The encoded [`Request`].
    request: Bytes,
    /// The ticket of an admin request or of one that needs a proof. Such a request is alone in its frame.
    alone: Option<Ticket>,
}

/// A frame that waits for receipts.
#[derive(Debug)]
pub(super) struct Sent {
    pub target: Target,
    pub frame: Frame,
    /// The attempt of each request. It is empty for a probe.
    pub attempts: Vec<AttemptId>,
    /// The number of requests that have a valid receipt.
    pub verified: usize,
    /// The number of requests whose receipts have been accepted.
    pub answered: usize,
    /// The newest epoch that was known at the time of signing. The frame cannot be executed in an earlier one.
    pub epoch: Epoch,
    pub admin_sequence: u64,
    /// See [`Queued::alone`].
    pub alone: Option<Ticket>,
    pub sent_at: Micros,
}

impl Sent {
    pub fn is_probe(&self) -> bool {
        self.attempts.is_empty()
    }
}

impl SignedSession {
    /// Signs the pending attempts, in as few frames as possible.
    pub fn flush(&mut self, now: Micros) -> Vec<SignedAction> {
        self.accept_receipts(now);
        if self.survey.fork().is_some() {
            self.advance(now, Input::Expire);
        }
        if self.session.closing == Closing::Ended {
            self.queued.clear();
            self.session.is_overdue = false;
        }
        let is_sending = !self.queued.is_empty();
        if is_sending {
            self.drop_superseded(now);
            let mut queued = std::mem::take(&mut self.queued);
            let mut rest = &queued[..];
            while !rest.is_empty() {
                let (frame, later) = rest.split_at(self.frame_length(rest));
                self.sign(now, frame);
                rest = later;
            }
            // Keep the allocation for the next flush.
            queued.clear();
            self.queued = queued;
            self.forget_useless_frames(now);
        }
        self.probe_if_needed(now, is_sending);
        self.seek_acceptance(now, is_sending);
        std::mem::take(&mut self.out)
    }

    pub(super) fn queue(&mut self, target: Target, id: AttemptId, timeout: Micros, operation: Operation) {
        let ticket = if self.extras.is_empty() { None } else { self.ticket_of(id) };
        let extra = ticket.and_then(|ticket| self.extras.get(&ticket));
        let key = extra.and_then(|extra| extra.key.clone());
        let request = match (operation, key) {
            (Operation::Command(Command::Execute { session, sequence, acknowledged, body }), Some(key)) => {
                Request::Keyed { session, sequence, acknowledged, key, body }.encode()
            }
            (Operation::Command(command), _) => command.encode(),
            (Operation::Read { body }, _) => body,
        };
        let needs_own_frame = extra.is_some_and(|extra| extra.needs_proof || extra.admin_sequence > 0);
        let alone = if needs_own_frame { ticket } else { None };
        self.queued.push(Queued { id, target, timeout, request, alone });
    }

    /// Returns true if the frame was sent to `target`, and still waits for receipts.
    pub(super) fn is_outstanding(&self, number: FrameNumber, target: Target) -> bool {
        self.sent.get(&number).is_some_and(|sent| sent.target == target)
    }

    pub(super) fn ticket_of(&self, id: AttemptId) -> Option<Ticket> {
        match self.session.attempts.get(&id)?.subject {
            Subject::Read(ticket) => Some(ticket),
            Subject::Sequence(sequence) => Some(self.session.window.writes.get(&sequence)?.request.ticket),
            Subject::Open | Subject::Close => None,
        }
    }

    /// Drops the attempts that the session has replaced or given up since it made them. The remaining ones all have the
    /// current target.
    fn drop_superseded(&mut self, now: Micros) {
        loop {
            let current = &self.session.current;
            let superseded = self.queued.extract_if(.., |queued| !current.contains(&queued.id));
            let ids: Vec<_> = superseded.map(|queued| queued.id).collect();
            if ids.is_empty() {
                return;
            }
            // This step of the session can queue and supersede further attempts.
            self.advance(now, Input::Unsent { ids });
        }
    }

    /// Returns how many of the first attempts share a frame.
    fn frame_length(&self, queued: &[Queued]) -> usize {
        let bytes_max = self.options.frame_bytes.min(FRAME_BYTES_MAX);
        let requests_max = self.options.frame_requests_max.min(FRAME_REQUESTS_MAX);
        let mut bytes = Frame::OVERHEAD;
        let mut length = 0;
        for next in queued.iter().take(requests_max) {
            bytes += 4 + next.request.len();
            if bytes > bytes_max || next.alone.is_some() {
                break;
            }
            length += 1;
        }
        // A first request that is too large, or must be alone, gets a frame of its own.
        length.max(1)
    }

    fn sign(&mut self, now: Micros, queued: &[Queued]) {
        let Queued { target, alone, .. } = queued[0];
        let mut admin_sequence = 0;
        if let Some(ticket) = alone
            && let Some(extra) = self.extras.get_mut(&ticket)
        {
            extra.is_signed = true;
            admin_sequence = extra.admin_sequence;
        }
        let requests: Vec<Bytes> = queued.iter().map(|queued| queued.request.clone()).collect();
        let attempts: Vec<AttemptId> = queued.iter().map(|queued| queued.id).collect();
        // Whatever a replica says about the frame, it can execute it at any later time.
        for attempt in attempts.iter().filter_map(|id| self.session.attempts.get(id)) {
            if let Subject::Sequence(sequence) = attempt.subject
                && let Some(write) = self.session.window.writes.get_mut(&sequence)
            {
                write.maybe_proposed = true;
            }
        }
        let longest_timeout = queued.iter().map(|queued| queued.timeout).max().unwrap_or(0);
        let timeout = longest_timeout.max(self.options.session.attempt_timeout);
        let (number, sent) = self.send(now, target, timeout, admin_sequence, &requests);
        self.sent.insert(number, Sent { attempts, alone, ..sent });
        self.latency_tracker.sent(now, target, number);
    }

    pub(super) fn send_probe(&mut self, now: Micros, target: Target, request: Bytes) {
        let (number, sent) = self.send(now, target, self.session.repeat_after, 0, &[request]);
        self.sent.insert(number, sent);
    }

    /// Signs and sends a frame. Returns its record, which has no attempts yet.
    fn send(
        &mut self,
        now: Micros,
        target: Target,
        timeout: Micros,
        admin_sequence: u64,
        requests: &[Bytes],
    ) -> (FrameNumber, Sent) {
        let number = self.next_number();
        let digest = Digest::of_parts(&[b"lockstep frame nonce", &self.options.secret, &number.0.to_be_bytes()]);
        let random = *digest.as_bytes().first_chunk().expect("a digest has 32 bytes");
        let nonce = Frame::nonce(self.seen, random);
        let frame = Frame::sign(self.service, &*self.signer, nonce, admin_sequence, requests)
            .expect("the size of each request was checked when it was submitted");
        self.out.push(SignedAction::Send { target, number, timeout, frame: frame.clone() });
        let sent = Sent {
            target,
            frame,
            attempts: Vec::new(),
            verified: 0,
            answered: 0,
            epoch: self.history.newest().epoch(),
            admin_sequence,
            alone: None,
            sent_at: now,
        };
        (number, sent)
    }

    /// Bounds the memory for frames that a replica never answers. The slack keeps the search rare.
    fn forget_useless_frames(&mut self, now: Micros) {
        let attempts = &self.session.attempts;
        if self.sent.len() <= 2 * attempts.len() + 16 {
            return;
        }
        let is_recent_probe = |sent: &Sent| sent.is_probe() && now < sent.sent_at + self.session.repeat_after;
        let is_awaited = |sent: &Sent| sent.attempts.iter().any(|id| attempts.contains_key(id));
        self.sent.retain(|_, sent| is_recent_probe(sent) || is_awaited(sent));
    }
}
