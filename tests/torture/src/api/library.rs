//! A client of the Rust library. It has a session, with which it resolves most of its unknown outcomes.

use lockstep_bench::BenchError;
use lockstep_client::{
    CasOutcome, Client, ClientError, Credentials, Expected, MachineError, Resolution, Ticket, Versioned,
};
use lockstep_types::kv::KvReply;
use lockstep_types::{Failure, FailureCode};

use super::{CALL_TIMEOUT, RESOLVE_TIMEOUT, guest, padded, unexpected, value_of};
use crate::history::{Call, Outcome};
use crate::service::{Endpoints, Service};

pub(crate) struct Library {
    client: Client,
    service: Service,
}

impl Library {
    pub(super) fn new(endpoints: &Endpoints) -> Result<Self, BenchError> {
        let mut builder = Client::builder(endpoints.replicas.iter().map(ToString::to_string)).timeout(CALL_TIMEOUT);
        if let Some(known) = &endpoints.credentials {
            // The client knows only the first voters, all of which may have been replaced.
            builder = builder.credentials(Credentials::new(known.genesis().clone(), known.key().clone()));
        }
        let client = builder.connect().map_err(|error| BenchError::Failed(error.to_string()))?;
        Ok(Library { client, service: endpoints.service })
    }

    pub(super) fn name(&self) -> &'static str {
        if self.service == Service::Byzantine { "answers with a receipt" } else { "answers through the library" }
    }

    pub(super) async fn close(self) {
        self.client.close().await;
    }

    pub(super) async fn request(&self, key: &str, call: &Call) -> Result<Outcome, BenchError> {
        if self.service.has_guest() { self.call_guest(key, call).await } else { self.call_store(key, call).await }
    }

    async fn call_guest(&self, key: &str, call: &Call) -> Result<Outcome, BenchError> {
        let (machine, body) = (self.client.machine(), guest::request(key, call));
        let reply = if *call == Call::Get { machine.query(body).await } else { machine.call(body).await };
        match reply {
            Ok(reply) => guest::outcome(&reply),
            Err(MachineError::Failed(failure)) => failed(&failure),
            Err(MachineError::Client(error)) => self.unanswered(error).await,
            Err(error) => Err(unexpected(error)),
        }
    }

    async fn call_store(&self, key: &str, call: &Call) -> Result<Outcome, BenchError> {
        let (kv, key) = (self.client.kv(), key.to_owned());
        let answer = match *call {
            Call::Get => kv.get(key).await.map(found_of),
            Call::Put { value } => kv.put(key, padded(value)).await.map(|version| Ok(Outcome::Written { version })),
            Call::CompareAndSet { expected, value } => {
                kv.cas(key, Expected::Version(expected), padded(value)).await.map(|outcome| match outcome {
                    CasOutcome::Written { version } => Ok(Outcome::Written { version }),
                    CasOutcome::Mismatch { current } => found_of(current),
                })
            }
        };
        match answer {
            Ok(outcome) => outcome,
            Err(error) => self.unanswered(error).await,
        }
    }

    async fn unanswered(&self, error: ClientError) -> Result<Outcome, BenchError> {
        match error {
            ClientError::NeverSent { .. } | ClientError::Unanswered { .. } | ClientError::Rejected { .. } => {
                Ok(Outcome::Rejected)
            }
            // Leave a quarter of the unknown outcomes unresolved. Those writes may still execute at any time.
            ClientError::Unknown { ticket, .. } if rand::random_ratio(3, 4) => self.resolve(ticket).await,
            ClientError::Unknown { .. } => Ok(Outcome::Unknown),
            error => Err(unexpected(error)),
        }
    }

    async fn resolve(&self, ticket: Ticket) -> Result<Outcome, BenchError> {
        match self.client.with_timeout(RESOLVE_TIMEOUT).machine().resolve(ticket).await {
            Ok(Resolution::Cancelled) => Ok(Outcome::Rejected),
            Ok(Resolution::Executed(reply)) if self.service.has_guest() => guest::outcome(&reply),
            Ok(Resolution::Executed(reply)) => match KvReply::decode(reply) {
                Ok(KvReply::Written { version }) => Ok(Outcome::Written { version }),
                Ok(KvReply::Mismatch { current }) => found_of(current),
                other => Err(unexpected(other)),
            },
            Err(MachineError::Failed(failure)) => failed(&failure),
            Err(MachineError::Client(ClientError::Unknown { .. })) => Ok(Outcome::Unknown),
            // No session or reply is ever evicted here: there are far fewer clients than sessions, and each waits for
            // its answers.
            Err(error) => Err(unexpected(error)),
        }
    }
}

fn failed(failure: &Failure) -> Result<Outcome, BenchError> {
    let is_excused = matches!(failure.code, FailureCode::Busy | FailureCode::DiskFull | FailureCode::QuotaExceeded)
        || failure.to_string().contains(guest::REQUESTED_FAILURE);
    if is_excused { Ok(Outcome::Rejected) } else { Err(unexpected(failure)) }
}

fn found_of(found: Option<Versioned>) -> Result<Outcome, BenchError> {
    let Some(Versioned { value, version }) = found else { return Ok(Outcome::Found { version: 0, found: 0 }) };
    Ok(Outcome::Found { version, found: value_of(&value)? })
}
