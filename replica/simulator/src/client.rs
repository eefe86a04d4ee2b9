//! A simulated client: the production session state machine and its outstanding requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_session::{Options, Session, Ticket};
use lockstep_types::kv::KvRequest;

use crate::Micros;
use crate::plan::Clients;

/// One client process. After it crashes or closes its session, a client with the next generation replaces it.
pub(crate) struct Client {
    pub session: Session,
    pub generation: u64,
    /// The requests whose final outcome is not known yet.
    pub open: BTreeMap<Ticket, Request>,
    pub next_ticket: u64,
    /// The time of the session's next tick. Wake-up events for any other time are stale and are ignored.
    pub wake_at: Micros,
    pub closing: bool,
    /// Whether the client has submitted the reads of the liveness probe.
    pub probed: bool,
}

/// An outstanding request.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub kind: RequestKind,
    /// The highest model position that any client had observed when this request was submitted.
    pub floor: u64,
    /// The time by which the request must complete. Resolving an unknown outcome sets a new deadline.
    pub deadline: Micros,
    /// Whether the outcome was unknown and the client is resolving it.
    pub resolving: bool,
    /// Whether the request is part of the liveness probe. A probe is retried until it commits.
    pub probe: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum RequestKind {
    Write {
        body: Bytes,
    },
    /// A Get or a Scan.
    Read {
        request: KvRequest,
    },
}

impl Client {
    pub fn new(generation: u64, seed: [u8; 16], plan: &Clients) -> Self {
        let options = Options { idle: plan.idle, attempt_timeout: plan.attempt_timeout, ..Options::new(seed) };
        Client {
            session: Session::new(options),
            generation,
            open: BTreeMap::new(),
            next_ticket: 1,
            wake_at: Micros::MAX,
            closing: false,
            probed: false,
        }
    }

    pub fn ticket(&mut self) -> Ticket {
        self.next_ticket += 1;
        Ticket(self.next_ticket)
    }

    /// Returns the number of outstanding requests, excluding those that are being resolved.
    pub fn waiting(&self) -> usize {
        self.open.values().filter(|request| !request.resolving).count()
    }
}
