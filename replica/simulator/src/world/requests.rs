//! Client requests and their answers in transit between a client and a replica's engine.

use super::*;

impl World {
    pub(super) fn client_latency(&mut self) -> Micros {
        let (low, high) = self.plan.client_links.latency;
        self.random.between(low, high)
    }

    /// Delivers a request to a replica. If the replica is down, the client usually sees a broken connection.
    pub(super) fn request(&mut self, requester: Requester, target: usize, timeout: Micros) -> Result<(), Violation> {
        if requester.client != MONITOR && self.client_cut_until[requester.client][target] > self.now {
            return Ok(());
        }
        let now = self.local(target);
        let host = &mut self.hosts[target];
        let State::Up { .. } = host.state else {
            if requester.client != MONITOR && self.random.percent(80) {
                let Requester { client, generation, attempt, .. } = requester;
                let delay = self.client_latency();
                self.after(delay, Event::Disconnected { client, generation, target, unsent: vec![attempt] });
            }
            return Ok(());
        };
        host.next_token += 1;
        let token = Token(host.next_token);
        let operation = match &requester.operation {
            ClientOperation::Command(command) => {
                self.trace.line(self.now, format_args!("c{}→{} {command}", requester.client, slot(target)));
                Operation::Command(self.client_caller(requester.client).wrap(command.encode()))
            }
            ClientOperation::Read { body } => {
                match requester.client {
                    MONITOR => self.trace.line(self.now, format_args!("monitor→{} read", slot(target))),
                    client => {
                        self.trace.line(self.now, format_args!("c{client}→{} read {}B", slot(target), body.len()))
                    }
                }
                Operation::Read(body.clone())
            }
        };
        let waiting =
            Waiting { requester, since: self.now, view: self.hosts[target].view, height: self.checkers.height() };
        self.hosts[target].tokens.insert(token, waiting);
        let deadline = now.plus(timeout);
        self.handle(target, EngineEvent::Request { token, operation, deadline })
    }

    /// Checks an engine's answer and sends it to the client.
    pub(super) fn reply(&mut self, replica: usize, token: Token, answer: Answer) -> Result<(), Violation> {
        if self.answer_call(replica, token, &answer)? || self.answer_barrier(replica, token, &answer) {
            return Ok(());
        }
        let Some(waiting) = self.hosts[replica].tokens.remove(&token) else {
            return Err(Violation {
                property: "one answer per request",
                detail: format!("{} answers {token:?} twice", slot(replica)),
            });
        };
        if self.plan.etcd.is_none()
            && let Answer::Outcome(outcome) = &answer
        {
            self.check_failure(&waiting, outcome)?;
        }
        let Waiting { requester, since, view, height: _ } = waiting;
        if let Answer::Read(_) = answer {
            self.checkers.check_read_quorum(since, view, self.configs_for(view))?;
        }
        if requester.client == MONITOR {
            return self.reply_to_monitor(replica, &requester, answer);
        }
        let now = self.local(replica);
        let State::Up { engine, .. } = &self.hosts[replica].state else { unreachable!("a replica that answers is up") };
        let leader = engine.leader(now).map(|leader| Target(leader.get() - 1));
        let leads = leader == Some(Target(replica as u32));
        let follows_hint = leader.is_some() && !leads && self.random.percent(self.plan.clients.follow_hints);
        let hint = if follows_hint { leader } else { None };
        let refused =
            |kind, never_proposed| ClientAnswer::Refused(ClientRefusal { kind, never_proposed, leader: hint });
        let answer = match (answer, &requester.operation) {
            (Answer::Outcome(outcome), ClientOperation::Command(command)) => {
                self.checkers.on_outcome(command, &outcome, &mut self.counters)?;
                self.trace.line(self.now, format_args!("{}→c{} {command}: {outcome}", slot(replica), requester.client));
                ClientAnswer::Outcome(outcome)
            }
            (Answer::Read(reply), ClientOperation::Read { .. }) => {
                self.counters.add(if leads { Kind::ReadLeader } else { Kind::ReadFollower });
                self.trace
                    .line(self.now, format_args!("{}→c{} read {}B", slot(replica), requester.client, reply.len()));
                ClientAnswer::Outcome(LogOutcome::Replied { reply })
            }
            (Answer::Outcome(failed @ LogOutcome::Failed { .. }), ClientOperation::Read { .. }) => {
                ClientAnswer::Outcome(failed)
            }
            (Answer::Refused(refusal), _) => {
                self.trace.line(self.now, format_args!("{}→c{} {refusal:?}", slot(replica), requester.client));
                match refusal {
                    Refusal::Overloaded => refused(RefusalKind::Overloaded, true),
                    Refusal::NoLeader { never_proposed } => {
                        self.counters.add(Kind::RefusedNoLeader);
                        refused(RefusalKind::Unavailable, never_proposed)
                    }
                    Refusal::LeaderLost => {
                        return Err(Violation {
                            property: "outcomes are truthful",
                            detail: format!("{} abandons a request that is safe to retry", slot(replica)),
                        });
                    }
                    Refusal::Rebuilding => refused(RefusalKind::Unavailable, true),
                    Refusal::Fenced => {
                        self.counters.add(Kind::RefusedFenced);
                        refused(RefusalKind::Unavailable, true)
                    }
                    Refusal::Deadline { never_proposed } => {
                        self.counters.add(Kind::RefusedDeadline);
                        refused(RefusalKind::Unavailable, never_proposed)
                    }
                }
            }
            (answer, operation) => {
                return Err(Violation {
                    property: "one answer per request",
                    detail: format!("{} answers {operation:?} with {answer:?}", slot(replica)),
                });
            }
        };
        let Requester { client, generation, attempt, .. } = requester;
        if let Some(at) = self.client_arrival(client, replica, false) {
            self.at(at, Event::Answered { client, generation, target: replica, id: attempt, answer, leader: hint });
        }
        Ok(())
    }

    fn reply_to_monitor(&mut self, replica: usize, requester: &Requester, answer: Answer) -> Result<(), Violation> {
        match answer {
            Answer::Read(reply) => {
                self.counters.add(Kind::ReadMonitor);
                self.trace.line(self.now, format_args!("{}→monitor read {}B", slot(replica), reply.len()));
                let read = KvRequest::Get { key: key(requester.attempt.0) };
                self.checkers.read_answered(&read, &reply, requester.generation)
            }
            Answer::Outcome(LogOutcome::Failed { .. }) => Ok(()),
            Answer::Outcome(outcome) => {
                self.counters.add(Kind::SessionlessWrite);
                self.trace.line(self.now, format_args!("{}→monitor {outcome}", slot(replica)));
                let first = LogOutcome::Replied { reply: KvReply::Written { version: 1 }.encode() };
                require!(
                    outcome == first,
                    "executed at most once",
                    "a write without a session was sent once but is answered with {outcome}, so it was executed twice"
                );
                Ok(())
            }
            Answer::Refused(refusal) => {
                self.count_if(refusal == Refusal::LeaderLost, Kind::SessionlessReplyLost);
                Ok(())
            }
        }
    }

    /// Returns whether a message carries a command without a session, or its reply. Such a message must not be
    /// duplicated: the command relies on the connection to deliver it at most once.
    pub(super) fn is_at_most_once(&self, to: usize, message: &PeerMessage) -> bool {
        match message {
            PeerMessage::Forward { command, .. } => !is_repeatable(command),
            PeerMessage::ForwardReply { id, .. } => {
                let waiting = self.hosts[to].tokens.get(&Token::from_wire_id(*id));
                waiting.is_some_and(|Waiting { requester, .. }| {
                    matches!(requester.operation, ClientOperation::Command(Command::Plain { .. }))
                })
            }
            _ => false,
        }
    }

    /// Returns the arrival time of a message between a client and a replica, or `None` if the message is lost.
    pub(super) fn client_arrival(&mut self, client: usize, replica: usize, is_request: bool) -> Option<Micros> {
        let link = self.plan.client_links.clone();
        if self.client_cut_until[client][replica] > self.now || self.random.per_mille(link.loss) {
            return None;
        }
        let (delay, overtaken) = travel(&link, &mut self.random, &mut self.counters);
        let (asked, answered) = &mut self.client_arrivals[client][replica];
        let busy = if is_request { asked } else { answered };
        if overtaken {
            return Some(self.now + delay);
        }
        *busy = (self.now + delay).max(*busy);
        Some(*busy)
    }
}
