//! One stream of the Watch service. The cursors are in the hub ([`lockstep_etcd::watch`]).
//!
//! A stream works only while the transport polls it, so a client that does not read causes no work and no queue.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_etcd::watch::{Batch, NO_WATCH, Options, Read, ReadError, Step, StreamId, oldest_revision};
use lockstep_etcd::{Budget, Error, Guard, Head, KeyRange, View, pb};
use lockstep_replica_net::budget::{Charge, Exhausted, Pool};
use lockstep_replica_net::client_limits::WATCH_STREAM_BYTES;
use lockstep_tls::Role;
use tokio::sync::Notify;
use tonic::{Code, Status};

use super::identity::is_denial;
use super::methods::{decode, encode};
use super::{Call, Messages};

/// The memory of a watch, without its keys.
const WATCH_BYTES: usize = 1 << 10;
/// The requests that share one read barrier, if they have arrived together.
const REQUESTS_MAX: usize = 128;
/// The budget of a read on the core thread.
const INLINE: Budget = Budget { entries: 2048, bytes: 2 << 20 };
const FULL: &str = "has no memory for more watches";
const TOO_LARGE: &str = "lockstep: the events of one revision do not fit this replica's memory for responses";

/// A request that has been charged.
enum Command {
    Create(Options, Charge),
    /// A request for a watch that is refused for this reason.
    Refuse(String),
    Cancel(i64),
    Progress,
    /// Like etcd, the stream ignores a request of an unknown kind.
    Ignore,
}

impl Call {
    pub(super) fn watch(self, requests: Messages) -> Result<Messages, Status> {
        // New streams leave the reserve of the pool to watches. Clients retry a stream that is refused, but not a watch.
        let charge = self.account.admit(Pool::Watches, WATCH_STREAM_BYTES).map_err(|_| unavailable(FULL))?;
        if let Some(wait) = &self.wait {
            wait.begin()?;
        }
        let reservation = (charge, Arc::clone(&self.api.watches.streams));

        self.api.start_watch_hub();
        let outage = self.api.watches.outage().boxed();
        let start = (WatchStream::open(self, requests, reservation), outage);
        let responses = stream::try_unfold(start, move |(mut watch_stream, mut outage)| async move {
            let response = tokio::select! {
                biased;
                reason = &mut outage => Err(unavailable(reason)),
                response = watch_stream.next() => response.map_err(resumable),
            };
            Ok(Some((response?, (watch_stream, outage))))
        });
        Ok(responses.boxed())
    }

    /// Decodes a request of the stream. For a new watch, it also charges the memory.
    fn watch_command(&self, request: Bytes) -> Result<Command, Status> {
        Ok(match decode::<pb::WatchRequest>(request)?.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.admit_watch(Options::from(&request)),
            Some(RequestUnion::CancelRequest(request)) => Command::Cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => Command::Progress,
            None => Command::Ignore,
        })
    }

    fn admit_watch(&self, options: Options) -> Command {
        let KeyRange { key, end } = options.selector.range();
        if options.start < 0 {
            return Command::Refuse(Error::Compacted.to_string());
        }
        let bytes = WATCH_BYTES + key.len() + end.len();
        match self.account.charge(Pool::Watches, bytes) {
            Ok(charge) => Command::Create(options, charge),
            Err(Exhausted) => Command::Refuse(format!("lockstep: this replica {FULL}")),
        }
    }

    /// Returns etcd's `cancel_reason` if the client may not read the keys of a watch. Clients compare the whole text.
    async fn watch_denial(&self, options: &Options) -> Result<Option<String>, Status> {
        let KeyRange { key, end } = options.selector.range();
        match self.permit(|rights| rights.check_range(Role::Read, key, end)).await {
            Ok(()) => Ok(None),
            Err(status) if is_denial(&status) => {
                Ok(Some(format!("rpc error: code = {:?} desc = {}", status.code(), status.message())))
            }
            Err(status) => Err(status),
        }
    }

    /// Collects a batch from the cheapest source that has it. The caller must charge the batch before it yields.
    async fn collect(&self, mut read: Read) -> Result<Result<Batch, ReadError>, Status> {
        // Any stream can stall with a batch unsent, so the batches shrink as the number of streams grows.
        let streams = Arc::strong_count(&self.api.watches.streams);
        let share = self.api.ingress.limits.bytes(Pool::Responses) / 8 / streams;
        read.batch_bytes = read.batch_bytes.min(share);
        let attempt = || async {
            let batch = match read.in_window() {
                Some(batch) => Ok(batch),
                None => Box::pin(self.collect_from_store(read.clone())).await?,
            };
            let bytes = batch.as_ref().map_or(0, Batch::bytes);
            Ok((batch, bytes))
        };
        self.account.read_in_turn(attempt).await
    }

    /// Collects a batch on the core thread, or in another thread if it is too large for that.
    async fn collect_from_store(&self, read: Read) -> Result<Result<Batch, ReadError>, Status> {
        let turn = self.api.readers.watches.acquire().await;
        let inline = read.clone();
        let batch = self
            .api
            .inspect(move |state| {
                let mut budget = INLINE;
                inline.in_store(View::Live(state.store()), &mut budget)
            })
            .await?;
        drop(turn);
        match batch {
            Err(ReadError::TooLarge) => self.scan(None, move |view, budget| read.in_store(view, budget)).await,
            batch => Ok(batch),
        }
    }
}

/// Returns the status that ends a stream. etcd's Go client resumes its watches after any `UNAVAILABLE` except
/// [`Error::NoLeader`]. A client that has asked for that error gets it from [`leadership`](super::leadership).
fn unavailable(reason: &str) -> Status {
    Status::unavailable(format!("lockstep: this replica {reason}; resume on another replica"))
}

/// Converts an overload to an error after which etcd's Go client resumes its watches. It gives up after any other.
fn resumable(status: Status) -> Status {
    if status.code() == Code::ResourceExhausted { unavailable("is overloaded") } else { status }
}

/// The watches of one client's stream, and the responses that wait to be sent.
struct WatchStream {
    call: Call,
    id: StreamId,
    /// It never ends, because watches continue after the client has closed its sending side.
    commands: BoxStream<'static, Vec<Result<Command, Status>>>,
    woken: Arc<Notify>,
    charges: HashMap<i64, Charge>,
    /// The watches that began while this replica was cut off, so that it may have missed a change of the permissions.
    /// Each has the guard of its last check.
    provisional: HashMap<i64, (Guard, Options)>,
    /// The stream's own memory, and the clone by which it counts as open.
    _reservation: (Charge, Arc<()>),
    /// The answers to one group of commands, and the fragments of one batch.
    responses: VecDeque<Bytes>,
}

impl WatchStream {
    fn open(call: Call, requests: Messages, reservation: (Charge, Arc<()>)) -> Self {
        let woken = Arc::new(Notify::new());
        let admitting = call.clone();
        let id = call.api.watches.hub().open(Arc::clone(&woken));
        let commands = requests.map(move |request| admitting.watch_command(request?));
        let commands = commands.ready_chunks(REQUESTS_MAX).chain(stream::pending()).boxed();
        WatchStream {
            call,
            id,
            commands,
            woken,
            charges: HashMap::new(),
            provisional: HashMap::new(),
            _reservation: reservation,
            responses: VecDeque::new(),
        }
    }

    /// Returns the next response. Until there is one, it performs the hub's steps and the client's commands.
    async fn next(&mut self) -> Result<Bytes, Status> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            // Commands and steps alternate, so that neither can starve the other.
            let step = self.call.api.watches.hub().step(self.id);
            let commands = match step {
                Some(step) => {
                    self.perform(step).await?;
                    if self.responses.is_empty() {
                        // A read of the window never waits, so many of them in a row would starve the other clients.
                        tokio::task::yield_now().await;
                    }
                    self.commands.next().now_or_never().flatten()
                }
                None => tokio::select! {
                    commands = self.commands.next() => commands,
                    () = self.woken.notified() => None,
                },
            };
            if let Some(commands) = commands {
                Box::pin(self.execute(commands)).await?;
            }
        }
    }

    async fn perform(&mut self, step: Step) -> Result<(), Status> {
        let read = match step {
            Step::Read(read) => read,
            Step::Progress { id, revision } => {
                self.respond(id, revision, pb::WatchResponse::default());
                return Ok(());
            }
        };
        let id = read.id;
        let api = &self.call.api;
        match self.call.collect(read).await? {
            Ok(batch) => {
                api.watches.hub().complete(self.id, &batch);
                let header = api.header(batch.through);
                let responses = batch.into_responses(header);
                let queued = self.responses.len();
                self.responses.extend(responses.map(|response| self.call.account.hold(response)));
                // The batch is charged before this check, which can yield. A denial takes it back.
                if let Some(cancel_reason) = self.late_denial(id).await? {
                    self.responses.truncate(queued);
                    self.cancel(id, 0, pb::WatchResponse { cancel_reason, ..Default::default() });
                }
            }
            Err(ReadError::Compacted(oldest)) => self.cancel_compacted(id, oldest),
            Err(ReadError::TooLarge) => {
                // etcd's Go client drops the reason.
                tracing::warn!("cancelled a watch because one revision is too large; raise the memory for clients");
                self.cancel(id, 0, pb::WatchResponse { cancel_reason: TOO_LARGE.to_owned(), ..Default::default() });
            }
        }
        Ok(())
    }

    async fn execute(&mut self, commands: Vec<Result<Command, Status>>) -> Result<(), Status> {
        let commands: Vec<Command> = commands.into_iter().collect::<Result<_, _>>()?;
        let creates_watch = commands.iter().any(|command| matches!(command, Command::Create(..)));
        if self.call.needs_leader && creates_watch {
            self.call.api.leadership.require().await?;
        }
        // While there is a leader, a watch is checked against the newest permissions. Unless it names a revision, it
        // starts after every acknowledged write.
        let is_current = if creates_watch { self.call.catch_up().await? } else { true };
        let guard = self.call.api.auth().guard();
        let head = self.call.api.head().await?;

        for command in commands {
            match command {
                Command::Create(options, charge) => match self.call.watch_denial(&options).await? {
                    Some(reason) => self.refuse(reason, &head),
                    None => {
                        let provisional = if is_current { None } else { Some((guard, options.clone())) };
                        let created = self.create(options, charge, &head);
                        if let (Some(id), Some(provisional)) = (created, provisional) {
                            self.provisional.insert(id, provisional);
                        }
                    }
                },
                Command::Refuse(reason) => self.refuse(reason, &head),
                Command::Cancel(id) => self.cancel(id, head.revision, pb::WatchResponse::default()),
                Command::Progress => self.call.api.watches.hub().request_progress(self.id, head.revision),
                Command::Ignore => {}
            }
        }
        Ok(())
    }

    /// Adds a watch and answers its request. Returns its id, unless it is refused or cancelled at once.
    fn create(&mut self, options: Options, charge: Charge, head: &Head) -> Option<i64> {
        let start = options.start;
        let options = options.after_compaction(head.compacted);
        let created = self.call.api.watches.hub().create(self.id, options, head.revision);
        let id = match created {
            Ok(id) => id,
            Err(reason) => {
                self.refuse(reason.to_owned(), head);
                return None;
            }
        };
        self.call.api.watches.created.notify_one();
        self.charges.insert(id, charge);
        self.respond(id, head.revision, pb::WatchResponse { created: true, ..Default::default() });

        let oldest = oldest_revision(head);
        let starts_too_early = (1..oldest).contains(&start);
        if starts_too_early {
            self.cancel_compacted(id, oldest);
            return None;
        }
        Some(id)
    }

    /// Checks a provisional watch again if the users or roles have changed. Returns the reason of a denial.
    async fn late_denial(&mut self, id: i64) -> Result<Option<String>, Status> {
        let Some((guard, options)) = self.provisional.get_mut(&id) else { return Ok(None) };
        let newest = self.call.api.auth().guard();
        if *guard == newest {
            return Ok(None);
        }
        *guard = newest;
        Box::pin(self.call.watch_denial(options)).await
    }

    fn refuse(&mut self, cancel_reason: String, head: &Head) {
        let response = pb::WatchResponse { created: true, canceled: true, cancel_reason, ..Default::default() };
        self.respond(NO_WATCH, head.revision, response);
    }

    /// As in etcd, the header has no revision, so that no client takes it for progress.
    fn cancel_compacted(&mut self, id: i64, compact_revision: i64) {
        self.cancel(id, 0, pb::WatchResponse { compact_revision, ..Default::default() });
    }

    /// Removes a watch and sends `response` as its cancellation. An unknown id gets no response.
    fn cancel(&mut self, id: i64, revision: i64, response: pb::WatchResponse) {
        self.provisional.remove(&id);
        if self.charges.remove(&id).is_some() {
            self.call.api.watches.hub().cancel(self.id, id);
            self.respond(id, revision, pb::WatchResponse { canceled: true, ..response });
        }
    }

    fn respond(&mut self, watch_id: i64, revision: i64, response: pb::WatchResponse) {
        let header = self.call.api.header(revision);
        self.responses.push_back(encode(&pb::WatchResponse { header, watch_id, ..response }));
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.call.api.watches.hub().close(self.id);
    }
}
