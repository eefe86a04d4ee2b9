//! The client workload. This module drives the production session code, generates requests and checks their outcomes.

use super::*;

impl World {
    /// Passes an input to a client's session.
    pub(super) fn client_step(&mut self, client: usize, input: Input) -> Result<(), Violation> {
        // Handling an action can produce another input. That input waits until all actions of the current one are done.
        self.inputs.push_back((client, self.clients[client].generation, input));
        if self.inputs.len() > 1 {
            return Ok(());
        }
        while let Some((client, generation, input)) = self.inputs.front().cloned() {
            if self.clients[client].generation == generation {
                self.step_session(client, input)?;
            }
            self.inputs.pop_front();
        }
        Ok(())
    }

    /// Steps a client's session and carries out the resulting actions.
    pub(super) fn step_session(&mut self, client: usize, input: Input) -> Result<(), Violation> {
        let generation = self.clients[client].generation;
        let actions = self.clients[client].session.step(self.now, input);
        for action in actions {
            match action {
                Action::Send { target, id, timeout, operation } => {
                    if let ClientOperation::Command(command) = &operation {
                        self.checkers.on_submit(command)?;
                    }
                    let target = target.0 as usize;
                    if let Some(at) = self.client_arrival(client, target, true) {
                        let requester = Requester { client, generation, attempt: id, operation };
                        self.at(at, Event::Request { requester, target, timeout });
                    }
                }
                Action::Complete { ticket, outcome } => self.complete(client, ticket, outcome)?,
                Action::WakeAt(at) => {
                    self.clients[client].wake_at = at;
                    self.at(at, Event::ClientWake { client, generation, at });
                }
                Action::Closed => {
                    self.trace.line(self.now, format_args!("c{client} has closed its session"));
                    self.new_client(client)?;
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Replaces a client with its next generation, which has a new session.
    pub(super) fn new_client(&mut self, client: usize) -> Result<(), Violation> {
        let waiting = self.clients[client].waiting();
        require!(
            waiting == 0 || !self.clients[client].closing,
            "every request completes",
            "c{client} has closed its session with {waiting} requests open"
        );
        let generation = self.clients[client].generation + 1;
        self.clients[client] = Client::new(generation, self.random.bytes(), &self.plan.clients);
        let targets = self.targets();
        self.client_step(client, Input::Targets(targets))
    }

    /// Checks the outcome of a request. Resolves some unknown outcomes, and retries a probe that did not commit.
    pub(super) fn complete(&mut self, client: usize, ticket: Ticket, outcome: Outcome) -> Result<(), Violation> {
        let this = &mut self.clients[client];
        let Some(mut request) = this.open.remove(&ticket) else {
            return Err(Violation {
                property: "every request completes",
                detail: format!("{ticket} of c{client} completes twice, now as {outcome:?}"),
            });
        };
        require!(
            self.now <= request.deadline + 1,
            "every request completes",
            "{ticket} of c{client} completes at {}, after its deadline {}",
            self.now,
            request.deadline
        );
        let name = match &outcome {
            Outcome::Committed { .. } => "committed".to_owned(),
            Outcome::Rejected { reason } => format!("rejected: {reason:?}"),
            Outcome::Unknown { reason } => format!("unknown: {reason:?}"),
        };
        self.trace.line(self.now, format_args!("c{client} {ticket} {name}"));
        match (&outcome, &request.kind) {
            (Outcome::Committed { reply }, RequestKind::Write { body }) => {
                self.counters.add(Kind::Committed);
                if let Ok(KvReply::Transaction(TransactionReply { held, .. })) = KvReply::decode(reply.clone()) {
                    self.counters.add(if held { Kind::Transaction } else { Kind::TransactionRefused });
                }
                self.checkers.write_committed(body, reply, request.floor)?;
            }
            (Outcome::Committed { reply }, RequestKind::Read { request: read }) => {
                self.counters.add(Kind::Committed);
                if let KvRequest::Scan(_) = read {
                    self.counters.add(Kind::Scan);
                }
                self.checkers.read_answered(read, reply, request.floor)?;
            }
            (Outcome::Rejected { .. }, RequestKind::Write { body }) => {
                self.counters.add(Kind::Rejected);
                self.checkers.write_rejected(body)?;
            }
            (Outcome::Rejected { .. }, RequestKind::Read { .. }) => self.counters.add(Kind::Rejected),
            (Outcome::Unknown { reason }, _) => {
                self.counters.add(Kind::Unknown);
                if reason.is_resolvable() && (request.probe || self.random.percent(50)) {
                    let deadline = self.now + self.random.between(self.plan.second / 2, 5 * self.plan.second);
                    request.deadline = deadline;
                    request.resolving = true;
                    self.clients[client].open.insert(ticket, request);
                    return self.client_step(client, Input::Resolve { ticket, deadline });
                }
                if reason.is_resolvable() {
                    self.client_step(client, Input::Forget { ticket })?;
                }
            }
        }
        if request.probe {
            match outcome {
                Outcome::Committed { .. } => return self.probe_answered(client),
                Outcome::Rejected { .. } | Outcome::Unknown { .. } => self.submit(client, request.kind, true)?,
            }
        }
        Ok(())
    }

    /// Submits a burst of requests and schedules the next one.
    pub(super) fn client_burst(&mut self, client: usize) -> Result<(), Violation> {
        if self.phase != Phase::Chaos && self.now >= self.load_until {
            return Ok(());
        }
        let next = self.random.around(self.plan.clients.think);
        self.after(next, Event::ClientBurst { client });
        if self.clients[client].closing {
            return Ok(());
        }
        let burst = self.random.between(1, self.plan.clients.burst);
        for _ in 0..burst {
            if self.clients[client].waiting() >= self.plan.clients.in_flight {
                break;
            }
            let label = (client, self.clients[client].generation, self.clients[client].next_ticket);
            let kind = self.etcd_request().unwrap_or_else(|| {
                Generator { random: &mut self.random, plan: &self.plan.clients, checkers: &self.checkers }
                    .request(label)
            });
            self.submit(client, kind, false)?;
        }
        if self.phase == Phase::Chaos && self.random.percent(self.plan.clients.close) {
            self.clients[client].closing = true;
            let deadline = self.now + self.random.between(self.plan.second / 10, 5 * self.plan.second);
            for request in self.clients[client].open.values_mut() {
                request.deadline = request.deadline.max(deadline);
            }
            self.client_step(client, Input::Close { deadline })?;
        }
        Ok(())
    }

    /// Sends a read or a write without a session to an arbitrary replica, including one that is partitioned or was
    /// paused. The read must not be stale, and the write must not be executed twice.
    pub(super) fn monitor(&mut self) {
        if self.phase != Phase::Chaos || self.plan.etcd.is_some() {
            return;
        }
        let next = self.random.around(self.plan.monitor);
        self.after(next, Event::Monitor);
        let leaders: Vec<usize> =
            (0..self.hosts.len()).filter(|replica| self.hosts[*replica].role == RoleName::Leader).collect();
        let target = match leaders.len() {
            count if count > 0 && self.random.percent(70) => self.random.pick(&leaders),
            _ => self.random.below(self.hosts.len() as u64) as usize,
        };
        let number = self.random.below(self.plan.clients.keys);
        let operation = if self.random.percent(10) {
            // No other request writes this key, so a second execution fails the comparison.
            let key = format!("single {}", self.queue.added()).into();
            let body = KvRequest::CompareAndSet { key, expected: Expected::Version(0), value: "once".into() }.encode();
            ClientOperation::Command(Command::Plain { body })
        } else {
            ClientOperation::Read { body: KvRequest::Get { key: key(number) }.encode() }
        };
        let generation = self.checkers.floor();
        let requester = Requester { client: MONITOR, generation, attempt: AttemptId(number), operation };
        self.after(0, Event::Request { requester, target, timeout: 10 * SECOND });
    }

    pub(super) fn submit(&mut self, client: usize, kind: RequestKind, probe: bool) -> Result<(), Violation> {
        let (least, most) = self.plan.clients.deadline;
        let deadline = self.now + self.random.between(least, most);
        let ticket = self.clients[client].ticket();
        let floor = self.checkers.floor();
        // A resubmitted probe is a new request, so it needs a new unique body.
        let kind = match kind {
            _ if probe && self.plan.etcd.is_some() => RequestKind::Write { body: self.etcd_generator().probe() },
            RequestKind::Write { .. } if probe => RequestKind::Write { body: probe_body(client, ticket) },
            kind => kind,
        };
        let input = match &kind {
            RequestKind::Write { body } => Input::Submit { ticket, body: body.clone(), deadline },
            RequestKind::Read { request } => Input::SubmitRead { ticket, body: request.encode(), deadline },
        };
        let request = Request { kind, floor, deadline, resolving: false, probe };
        self.clients[client].open.insert(ticket, request);
        self.client_step(client, input)
    }
}
