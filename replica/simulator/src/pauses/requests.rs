//! The load: reads and writes that go to any replica, as through a load balancer that follows readiness.

use lockstep_engine::{Answer, Event as EngineEvent, Operation, Output, Token};
use lockstep_proof::{Frame, Request, verify};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, FaultModel};

use super::plan::Case;
use super::{Event, World};
use crate::byzantine::keys::Scheme;
use crate::checkers::{Violation, slot};
use crate::{Micros, SECOND};

/// The time after which a client gives up.
const TIMEOUT: Micros = 10 * SECOND;
/// The time within which a degraded replica must answer, or else stop being ready.
const DEGRADED_LATENCY: Micros = 4 * SECOND;
/// The time for which a replica counts as degraded after a freeze. It may have to be readmitted with a new view.
const THAW: Micros = 3 * SECOND / 2;

impl World {
    /// Sends a request to a random replica, and schedules the next one.
    pub(super) fn send_request(&mut self) -> Result<(), Violation> {
        let interval = self.random.between(self.plan.request_interval / 2, self.plan.request_interval * 3 / 2);
        self.after(interval, Event::Request);
        self.release_unready();
        self.checker.check_latency(self.now)?;

        let host = self.random.below(self.hosts.len() as u64) as usize;
        let Some(status) = self.hosts[host].status(self.now) else { return Ok(()) };
        let is_degraded = self.is_degraded(host);
        let is_frozen = self.now < self.hosts[host].frozen_until;
        if is_frozen || (is_degraded && status.not_ready.is_some()) {
            return Ok(());
        }
        self.requests += 1;
        let token = Token(self.requests);
        if !is_degraded {
            self.checker.expect(self.now, token, slot(host), self.normal_latency(), "latency returns to normal");
        } else if self.now >= self.diagnosed_by {
            self.checker.expect(self.now, token, slot(host), DEGRADED_LATENCY, "a ready replica serves");
        }
        self.trace.line(self.now, format_args!("client→{} {token:?}", slot(host)));
        let request = self.new_request(host, token);
        self.in_process(0, host, request);
        Ok(())
    }

    /// Returns whether a replica has a fault or a broken link with the leader, or has just been frozen.
    fn is_degraded(&self, host: usize) -> bool {
        let leader = self.checker.leader().map_or(host, |leader| leader.get() as usize - 1);
        let is_cut = self.cut.contains(&(host, leader)) || self.cut.contains(&(leader, host));
        let was_frozen = self.now < self.hosts[host].frozen_until + THAW;
        is_cut || was_frozen || self.hosts[host].fault.is_some()
    }

    fn release_unready(&mut self) {
        for host in 0..self.hosts.len() {
            let is_unready = || self.hosts[host].status(self.now).is_some_and(|status| status.not_ready.is_some());
            if self.is_degraded(host) && is_unready() {
                self.checker.release(slot(host));
            }
        }
    }

    fn new_request(&mut self, host: usize, token: Token) -> EngineEvent {
        let deadline = self.hosts[host].local(self.now).plus(TIMEOUT);
        let read = KvRequest::Get { key: "key".into() }.encode();
        if self.plan.model == FaultModel::Byzantine {
            // A read needs no session, and goes through the log like a write.
            let nonce = u128::from(token.0).to_le_bytes();
            let frame = Frame::sign(self.genesis.service, &*self.admin, nonce, 0, &[Request::Query(read).encode()]);
            let frame = verify(self.genesis.service, &Scheme::KeyedHash, frame.expect("the frame is small"));
            return EngineEvent::Frame { token, frame: Box::new(frame.expect("the signature is valid")), deadline };
        }
        let only_writes = matches!(self.plan.case, Case::SlowFollowers);
        let operation = if only_writes || self.random.percent(70) {
            let body = KvRequest::Put { key: "key".into(), value: token.0.to_string().into() }.encode();
            Operation::Command(Command::Plain { body }.encode())
        } else {
            Operation::Read(read)
        };
        EngineEvent::Request { token, operation, deadline }
    }

    /// Passes the answers in a poll's output to the checker.
    pub(super) fn check_answers(&mut self, host: usize, output: &Output) -> Result<(), Violation> {
        let replies = output.replies.iter().map(|(token, answer)| match answer {
            Answer::Refused(refusal) => (*token, Some(format!("{refusal:?}"))),
            Answer::Outcome(_) | Answer::Read(_) => (*token, None),
        });
        let receipts = output.receipts.iter().map(|(token, receipts)| match receipts {
            Err(refusal) => (*token, Some(format!("{refusal:?}"))),
            Ok(_) => (*token, None),
        });
        for (token, refusal) in replies.chain(receipts) {
            self.trace.line(self.now, format_args!("{}→client {token:?} {refusal:?}", slot(host)));
            if refusal.is_some() {
                self.release_unready();
            }
            self.checker.on_answer(self.now, token, refusal)?;
        }
        Ok(())
    }
}
