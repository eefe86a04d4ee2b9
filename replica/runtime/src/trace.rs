//! Debug logging of individual requests: arrival, forwarding and response.
//!
//! | Request | Id in the log |
//! |---|---|
//! | In a session | Session and sequence number, such as `s1907.0#12` |
//! | Other unary call | The trace id of its `traceparent`, else its `x-request-id`, else a number such as `u7` |
//! | Other stream request | Stream number and the client's request id, such as `c4#17` |
//!
//! The id of a session request is the same on every replica and in the client library's errors. The other ids are known
//! only to the replica that received the request. Both replicas log the `forward` number of a forwarded request, which
//! links their lines.
//!
//! The core loop checks [`is_on`] once per batch, so tracing costs nothing per request while it is off.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_engine::{Answer, ForwardResult, Operation, Outgoing, PeerMessage, Token};
use lockstep_replica_ingress::queue::ReplyTo;
use lockstep_types::{Command, Slot};

/// The log target. Enable it with `--log-level info,lockstep_replica::trace=debug`.
const TARGET: &str = "lockstep_replica::trace";
/// The most forwarded requests that are tracked. A limit is needed because some are never answered.
const FORWARDS_MAX: usize = 1 << 16;

/// Returns whether request tracing is enabled.
pub(crate) fn is_on() -> bool {
    tracing::enabled!(target: TARGET, tracing::Level::DEBUG)
}

/// The ids of traced requests that have not been answered yet.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    local: HashMap<Token, Arc<str>>,
    /// Requests from peers, by sender and forward number.
    forwarded: HashMap<(Slot, u64), Arc<str>>,
}

impl Trace {
    /// Logs the arrival of a client request.
    pub fn arrived(&mut self, token: Token, operation: &Operation, reply: &ReplyTo) {
        let (kind, id) = match operation {
            Operation::Command(bytes) => ("command", session_id(bytes)),
            Operation::Read(_)
            | Operation::ReadAs(_)
            | Operation::Trace(_)
            | Operation::Inspect(_)
            | Operation::Barrier => ("read", None),
        };
        let id: Arc<str> = id.unwrap_or_else(|| caller_id(reply, token)).into();
        tracing::debug!(target: TARGET, request = %id, kind, "request received");
        self.local.insert(token, id);
    }

    /// Logs the response to a client request.
    pub fn answered(&mut self, token: Token, answer: &Answer, micros: u64) {
        // A request that arrived before tracing was enabled has no id.
        let Some(id) = self.local.remove(&token) else { return };
        match answer {
            Answer::Outcome(outcome) => {
                tracing::debug!(target: TARGET, request = %id, micros, %outcome, "request answered");
            }
            Answer::Read(reply) => {
                tracing::debug!(target: TARGET, request = %id, micros, bytes = reply.len(), "request answered");
            }
            Answer::Refused(refusal) => {
                tracing::debug!(target: TARGET, request = %id, micros, ?refusal, "request refused");
            }
        }
    }

    /// Logs an outgoing message if it forwards a request or replies to a forwarded one.
    pub fn sent(&mut self, outgoing: &Outgoing) {
        let to = outgoing.to;
        if let PeerMessage::Forward { id: forward, .. } = &outgoing.message {
            let id = self.local.get(&Token::from_wire_id(*forward));
            tracing::debug!(target: TARGET, request = %Id(id), forward, %to, "request forwarded");
        } else if let PeerMessage::ForwardReply { id: forward, result } = &outgoing.message {
            let id = self.forwarded.remove(&(to, *forward));
            let request = Id(id.as_ref());
            match result {
                ForwardResult::Outcome(outcome) | ForwardResult::Recalled(outcome) => {
                    tracing::debug!(target: TARGET, %request, forward, %to, %outcome, "forwarded request executed");
                }
                ForwardResult::NotLeader | ForwardResult::Overloaded | ForwardResult::Unknown => {
                    tracing::debug!(target: TARGET, %request, forward, %to, ?result, "forwarded request refused");
                }
            }
        }
    }

    /// Logs an incoming message if it is a forwarded request.
    pub fn received(&mut self, from: Slot, message: &PeerMessage) {
        if let PeerMessage::Forward { id: forward, command } = message {
            if self.forwarded.len() >= FORWARDS_MAX {
                self.forwarded.clear();
            }
            let id: Option<Arc<str>> = session_id(command).map(Into::into);
            tracing::debug!(target: TARGET, request = %Id(id.as_ref()), forward, %from, "forwarded request received");
            if let Some(id) = id {
                self.forwarded.insert((from, *forward), id);
            }
        }
    }
}

/// Displays a request id, or `-` if it is unknown.
struct Id<'a>(Option<&'a Arc<str>>);

impl fmt::Display for Id<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.map_or("-", |id| id))
    }
}

/// Returns the id of a session command, or `None` for other commands.
fn session_id(command: &Bytes) -> Option<String> {
    match Command::decode(lockstep_types::caller::without_caller(command)).ok()? {
        Command::Execute { session, sequence, .. } | Command::Resolve { session, sequence } => {
            Some(lockstep_types::RequestId { session, sequence }.to_string())
        }
        Command::CloseSession { session } => Some(format!("{session}#close")),
        _ => None,
    }
}

/// Returns the id of a request that has no session.
fn caller_id(reply: &ReplyTo, token: Token) -> String {
    match reply {
        ReplyTo::Stream { sink, id } => format!("c{}#{id}", sink.number),
        ReplyTo::Call(call) => match call.id.as_deref() {
            Some(id) => id.to_owned(),
            None => format!("u{}", token.0),
        },
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::{Height, SessionId};
    use tokio::sync::oneshot;

    use super::*;
    use lockstep_replica_ingress::queue::CallSink;
    use lockstep_replica_net::budget::{Account, Budget, Pool};

    #[test]
    fn session_request_id_derives_from_the_command() {
        let session = SessionId { height: Height::new(1907), index: 0 };
        let execute = Command::Execute { session, sequence: 12, acknowledged: 11, body: Bytes::from_static(b"x") };
        assert_eq!(session_id(&execute.encode()).as_deref(), Some("s1907.0#12"));
        assert_eq!(session_id(&Command::Resolve { session, sequence: 12 }.encode()).as_deref(), Some("s1907.0#12"));
        assert_eq!(session_id(&Command::Plain { body: Bytes::new() }.encode()), None);
        assert_eq!(session_id(&Bytes::from_static(b"nonsense")), None);
    }

    #[test]
    fn sessionless_request_uses_the_callers_id() {
        let call = |id: Option<&str>| {
            let charge = Account::new(&Budget::new(|_| 0)).empty_charge(Pool::Pending);
            ReplyTo::Call(Box::new(CallSink { reply: oneshot::channel().0, id: id.map(Into::into), charge, room: 0 }))
        };
        assert_eq!(
            caller_id(&call(Some("0af7651916cd43dd8448eb211c80319c")), Token(7)),
            "0af7651916cd43dd8448eb211c80319c"
        );
        assert_eq!(caller_id(&call(None), Token(7)), "u7");
    }

    #[test]
    fn forwarded_request_is_untracked_after_its_reply() {
        let mut trace = Trace::default();
        let session = SessionId { height: Height::new(3), index: 1 };
        let command = Command::Resolve { session, sequence: 1 }.encode();
        let (from, id) = (Slot::new(2), (5 << 40) | 9);
        trace.received(from, &PeerMessage::Forward { id, command });
        assert_eq!(trace.forwarded.len(), 1);
        let message = PeerMessage::ForwardReply { id, result: ForwardResult::NotLeader };
        trace.sent(&Outgoing::new(from, Default::default(), message));
        assert!(trace.forwarded.is_empty());
    }
}
