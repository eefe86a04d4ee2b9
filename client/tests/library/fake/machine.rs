//! The fake's `Machine` service and code storage. Tests script its failures and events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lockstep_types::{Failure, FailureCode, MachineEvent, MachineStatus};
use lockstep_wire::v1;
use lockstep_wire::v1::activate_code_response::State;
use lockstep_wire::v1::machine_response::Result as MachineResult;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::Server;

/// The state of the fake machine, which all replicas share.
#[derive(Default)]
pub struct Machine {
    /// The failures with which the next requests and reads end.
    pub failures: Mutex<VecDeque<Failure>>,
    /// The body of the request that each idempotency key executed.
    pub keys: Mutex<BTreeMap<String, Bytes>>,
    /// The number of events that were dropped from the history.
    pub compacted: AtomicU64,
    /// The number of activations that still report a compilation.
    pub compiling: AtomicU64,
    /// The uploaded files, by hash.
    pub code: Mutex<BTreeMap<Bytes, Vec<u8>>>,
    events: watch::Sender<Vec<MachineEvent>>,
}

impl Machine {
    pub fn fail_next(&self, failures: impl IntoIterator<Item = Failure>) {
        self.failures.lock().unwrap().extend(failures);
    }

    pub fn emit(&self, topic: &str) {
        self.events.send_modify(|events| {
            let sequence = events.len() as u64 + 1;
            events.push(MachineEvent { sequence, topic: topic.to_owned(), payload: Bytes::new() });
        });
    }

    pub(super) fn next_failure(&self) -> Option<Failure> {
        self.failures.lock().unwrap().pop_front()
    }

    pub(super) fn status(&self) -> MachineStatus {
        let (last_event, compacted_event) = (self.events.borrow().len() as u64, self.compacted.load(Ordering::Relaxed));
        MachineStatus { last_event, compacted_event, ..MachineStatus::default() }
    }

    pub(super) async fn upload(&self, mut parts: Streaming<v1::UploadCodeRequest>) -> Result<(), Status> {
        let first = parts.message().await?.ok_or_else(|| Status::invalid_argument("no message"))?;
        let mut file = first.data.to_vec();
        while let Some(part) = parts.message().await? {
            assert!(part.sha256.is_empty() && part.data.len() <= 1 << 20);
            file.extend(part.data);
        }
        self.code.lock().unwrap().insert(first.sha256, file);
        Ok(())
    }

    pub(super) fn activate(&self, request: &v1::ActivateCodeRequest) -> v1::ActivateCodeResponse {
        let count_down = |calls: u64| calls.checked_sub(1);
        let is_compiling = self.compiling.try_update(Ordering::Relaxed, Ordering::Relaxed, count_down).is_ok();
        let (state, message) = match self.next_failure() {
            None if is_compiling => (State::Compiling, String::new()),
            Some(failure) => (State::MigrationFailed, failure.to_string()),
            None if self.code.lock().unwrap().contains_key(&request.sha256) => (State::Active, String::new()),
            None => (State::NotStored, "upload it".to_owned()),
        };
        v1::ActivateCodeResponse { state: state.into(), message }
    }
}

#[tonic::async_trait]
impl v1::machine_server::Machine for Server {
    type WatchStream = UnboundedReceiverStream<Result<v1::WatchResponse, Status>>;

    /// Echoes the request.
    async fn call(&self, request: Request<v1::MachineRequest>) -> Result<Response<v1::MachineResponse>, Status> {
        let key = request.metadata().get("idempotency-key").unwrap().to_str().unwrap().to_owned();
        let now = self.faults.clock_ms.load(Ordering::Relaxed);
        if let Some(deadline) = request.metadata().get("lockstep-deadline").filter(|_| now > 0) {
            let deadline = deadline.to_str().unwrap().parse().unwrap();
            if !(now + 1..=now + 60_000).contains(&deadline) {
                self.faults.refused_deadlines.fetch_add(1, Ordering::Relaxed);
                let mut status = Status::failed_precondition("the deadline is out of range");
                status.metadata_mut().insert("lockstep-server-time", now.into());
                return Err(status);
            }
            self.faults.deadline_ms.store(deadline, Ordering::Relaxed);
        }
        if self.faults.refuse.load(Ordering::Relaxed) {
            self.faults.requests.fetch_add(1, Ordering::Relaxed);
            let mut status = Status::unavailable("no leader is known");
            status.metadata_mut().insert("lockstep-never-proposed", "true".parse().unwrap());
            return Err(status);
        }
        if self.faults.silent.load(Ordering::Relaxed) {
            self.faults.requests.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        }
        let (machine, body) = (&self.service.machine, request.into_inner().body);
        let result = match machine.next_failure() {
            Some(failure) => MachineResult::Failure(failure.into()),
            None if *machine.keys.lock().unwrap().entry(key).or_insert(body.clone()) == body => {
                MachineResult::Reply(body)
            }
            None => MachineResult::Failure(Failure::from(FailureCode::KeyReused).into()),
        };
        self.faults.requests.fetch_add(1, Ordering::Relaxed);
        if self.faults.drop_streams.load(Ordering::Relaxed) {
            return Err(Status::unavailable("dropped"));
        }
        Ok(Response::new(v1::MachineResponse { result: Some(result) }))
    }

    async fn query(&self, _: Request<v1::MachineRequest>) -> Result<Response<v1::MachineResponse>, Status> {
        Err(Status::unimplemented("the library sends queries through the Client service"))
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (request, status) = (request.into_inner(), self.service.machine.status());
        let mut position = request.after.unwrap_or(status.last_event);
        if !(status.compacted_event..=status.last_event).contains(&position) {
            return Err(Status::out_of_range("no such position"));
        }
        let (sender, responses) = mpsc::unbounded_channel();
        let mut history = self.service.machine.events.subscribe();
        let _ = sender.send(Ok(v1::WatchResponse { events: Vec::new(), position }));
        tokio::spawn(async move {
            while let Ok(all) = history.wait_for(move |all| all.len() as u64 > position).await {
                let matching = all[position as usize..].iter().filter(|it| it.topic.starts_with(&request.topic_prefix));
                let events = matching.cloned().map(Into::into).collect();
                position = all.len() as u64;
                let _ = sender.send(Ok(v1::WatchResponse { events, position }));
            }
        });
        Ok(Response::new(UnboundedReceiverStream::new(responses)))
    }
}

#[tonic::async_trait]
impl v1::control_server::Control for Server {
    /// Reports that a change has applied.
    async fn execute(&self, _: Request<v1::MachineRequest>) -> Result<Response<v1::MachineResponse>, Status> {
        Ok(Response::new(v1::MachineResponse { result: Some(MachineResult::Reply(Bytes::from_static(&[1]))) }))
    }

    async fn await_outbox(&self, _: Request<v1::OutboxRevision>) -> Result<Response<v1::OutboxRevision>, Status> {
        self.faults.polls.send_modify(|polls| *polls += 1);
        std::future::pending().await
    }
}
