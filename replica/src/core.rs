//! The thread "core": takes what happened from three queues, turns the engine once, and carries out what it says. The streams to and
//! from the other replicas live on the same thread.
//! Not here: the queues themselves ([`queues`]), and how much may wait for clients ([`untaken`]).

mod queues;
mod untaken;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use lockstep_consensus::Moment;
use lockstep_engine::log::ReadError;
use lockstep_engine::{Answer, Engine, Event, Job, Operation, Output, PeerMessage, StateDoubt, Status, Token};
use lockstep_types::Epoch;
use lockstep_wal::Disk;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};

use queues::{Bunch, FromPeer, PeerBatch, Queues};
pub(crate) use queues::{ClientRequest, CoreHandle, ReplyTo, Sink, Urgent};
pub(crate) use untaken::Untaken;

use crate::clock::Clock;
use crate::job_runner;
use crate::log_writer::{self, Work};
use crate::metrics::{Kind, Metrics};
use crate::peers::Peers;
use crate::trace::{self, Trace};

/// Status is published at least this often, which is also how often the loop turns at least.
const PUBLISH: Duration = Duration::from_millis(100);

/// In a thread that the process cannot do without: ends the process if the thread panics.
pub(crate) struct EndsProcess;

impl Drop for EndsProcess {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("lockstep replica: a bug ended thread {:?}; the process stops", thread::current().name());
            std::process::exit(101);
        }
    }
}

/// What the thread needs.
pub(crate) struct Parts<D: Disk> {
    pub engine: Engine<D>,
    pub disk: Arc<D>,
    pub clock: Clock,
    pub peers: Arc<Peers>,
    pub metrics: Arc<Metrics>,
    pub max_queued_bytes: usize,
    pub untaken: Untaken,
    /// Told if this replica must retire, and why.
    pub retire: mpsc::UnboundedSender<String>,
}

/// The threads that end with the engine.
pub(crate) struct Threads {
    wal: JoinHandle<()>,
    snapshots: JoinHandle<()>,
}

impl Threads {
    /// Waits until all ended.
    pub fn join(self) {
        // A panic ended the process already. Both go on until the core has let go of them.
        let _ = self.wal.join();
        let _ = self.snapshots.join();
    }
}

/// Starts the thread "core", with nothing but a runtime. The engine turns on it, and so do the streams to and from the other
/// replicas: what one of them says is taken, acted on and answered without waking another thread, which takes longer than all
/// of that. Clients have threads of their own.
pub(crate) fn runtime() -> io::Result<Handle> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name("core".to_owned()).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// Answers of one turn for unary calls.
type Calls = Vec<(oneshot::Sender<Answer>, Answer)>;

/// Gives calls their answers, on the thread that serves them: to wake each of them from another thread takes longer than its answer, and
/// what is woken together is sent together.
async fn give(mut turns: mpsc::UnboundedReceiver<Calls>) {
    while let Some(calls) = turns.recv().await {
        for (reply, answer) in calls {
            // Whoever does not wait any more needs no answer.
            let _ = reply.send(answer);
        }
    }
}

/// Starts the engine on the thread of this runtime, and the threads that work for it. Unary calls get their answers on the runtime of
/// the caller.
pub(crate) fn start<D: Disk>(parts: Parts<D>, runtime: &Handle) -> io::Result<(CoreHandle, Threads)> {
    let Parts { mut engine, disk, clock, peers, metrics, max_queued_bytes, untaken, retire } = parts;
    let (publish, status) = watch::channel(engine.status(clock.now()));
    let turned = Arc::new(AtomicU64::new(clock.now().as_micros()));
    let (handle, queues) = queues::queues(max_queued_bytes, status, Arc::clone(&turned));

    let (batches, wal) =
        log_writer::start(engine.take_writer(), Arc::clone(&disk), handle.urgent.clone(), Arc::clone(&metrics))?;
    let (jobs, snapshots) = job_runner::start(disk, handle.urgent.clone())?;
    let (calls, turns) = mpsc::unbounded_channel();
    tokio::spawn(give(turns));
    let core = Core {
        owes: engine.owes(),
        engine,
        clock,
        peers,
        metrics,
        batches,
        jobs,
        publish,
        published: clock.now(),
        turned,
        callers: HashMap::new(),
        calls,
        next_token: 0,
        untaken,
        epochs: (Epoch::default(), Epoch::default(), false),
        retire,
        wake_at: clock.now(),
        trace: Trace::default(),
    };
    runtime.spawn(async move {
        let _guard = EndsProcess;
        if let Err(error) = core.turn(queues).await {
            tracing::error!("the log cannot be read, the replica stops: {error}");
            eprintln!("lockstep replica: {error}");
            std::process::exit(1);
        }
    });
    Ok((handle, Threads { wal, snapshots }))
}

struct Core<D: Disk> {
    engine: Engine<D>,
    clock: Clock,
    peers: Arc<Peers>,
    metrics: Arc<Metrics>,
    batches: std::sync::mpsc::Sender<Work>,
    jobs: std::sync::mpsc::Sender<Job>,
    publish: watch::Sender<Status>,
    published: Moment,
    turned: Arc<AtomicU64>,
    /// Who waits for an answer.
    callers: HashMap<Token, Caller>,
    calls: mpsc::UnboundedSender<Calls>,
    next_token: u64,
    untaken: Untaken,
    /// The memberships that the peers were told of.
    epochs: (Epoch, Epoch, bool),
    retire: mpsc::UnboundedSender<String>,
    wake_at: Moment,
    /// Whether the log lacks something since it was damaged.
    owes: bool,
    trace: Trace,
}

struct Caller {
    reply: ReplyTo,
    kind: Kind,
    since: Moment,
}

/// Answers of one turn for one stream.
struct Answers {
    sink: Arc<Sink>,
    list: Vec<(u64, Answer)>,
}

/// Whether the thread goes on.
#[derive(PartialEq, Eq)]
enum Next {
    Turn,
    Stop,
}

impl<D: Disk> Core<D> {
    async fn turn(mut self, mut queues: Queues) -> Result<(), ReadError> {
        let publish = u64::try_from(PUBLISH.as_micros()).expect("a fraction of a second");
        let mut bunch = Bunch::default();
        // Nothing waits for this moment: the first wait sets another one.
        let alarm = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(alarm);
        loop {
            let now = self.clock.now();
            let until = self.wake_at.min(self.published.plus(publish));
            if until > now {
                queues.wait(self.clock.instant(until), alarm.as_mut(), &mut bunch).await;
            } else {
                // Timers of this small runtime move only when it is given a chance.
                tokio::task::yield_now().await;
            }
            queues.drain(&mut bunch);
            let now = self.clock.now();
            if self.take(now, &mut bunch) == Next::Stop {
                return Ok(());
            }
            let output = self.engine.poll(now, Clock::wall())?;
            self.carry_out(now, output);
            let leader_changed = self.engine.leader(now) != self.publish.borrow().leader;
            let members_changed = self.engine.epochs() != self.epochs;
            if members_changed {
                self.epochs = self.engine.epochs();
                self.peers.update(&self.engine.membership());
            }
            let doubt_changed = self.engine.divergence() != self.publish.borrow().divergence;
            if leader_changed || members_changed || doubt_changed || now.since(self.published) >= publish {
                self.publish_status(now);
            }
            self.turned.store(now.as_micros(), Ordering::Relaxed);
        }
    }

    fn take(&mut self, now: Moment, bunch: &mut Bunch) -> Next {
        let traced = trace::is_on();
        for urgent in bunch.urgent.drain(..) {
            match urgent {
                Urgent::Written(batch) => self.engine.handle(now, Event::Written(batch)),
                Urgent::Job(done) => self.engine.handle(now, Event::Job(done)),
                Urgent::HandOver(target) => self.engine.handle(now, Event::HandOver(target)),
                // An asker that is gone needs no answer.
                Urgent::Change(change, expected, reply) => drop(reply.send(self.engine.change(now, change, expected))),
                Urgent::Meet(replica, claim, reply) => drop(reply.send(self.engine.meet(now, replica, claim))),
                Urgent::Status(reply) => drop(reply.send(self.engine.status(now))),
                Urgent::Stop => return Next::Stop,
            }
        }
        for heard in bunch.peers.drain(..) {
            match heard {
                FromPeer::Said(PeerBatch { from, messages, share }) => {
                    for (epoch, message) in messages {
                        if traced {
                            self.trace.hears(from, &message);
                        }
                        self.engine.handle(now, Event::Peer { from, epoch, message });
                    }
                    drop(share);
                }
                FromPeer::Parted(from) => self.engine.handle(now, Event::Parted(from)),
            }
        }
        let (mut commands, mut reads) = (0, 0);
        for batch in bunch.clients.drain(..) {
            for request in batch.requests {
                let kind = match request.operation {
                    Operation::Command(_) => Kind::Command,
                    Operation::Read(_) => Kind::Read,
                };
                match kind {
                    Kind::Command => commands += 1,
                    Kind::Read => reads += 1,
                }
                let token = Token(self.next_token);
                self.next_token += 1;
                if traced {
                    self.trace.arrived(token, &request.operation, &request.reply);
                }
                self.callers.insert(token, Caller { reply: request.reply, kind, since: now });
                let ClientRequest { operation, deadline, .. } = request;
                self.engine.handle(now, Event::Request { token, operation, deadline });
            }
            drop(batch.share);
        }
        self.metrics.observe_arrivals(commands, reads);
        Next::Turn
    }

    fn carry_out(&mut self, now: Moment, output: Output) {
        let Output {
            send,
            write,
            cut,
            write_commands,
            jobs,
            replies,
            installed,
            rebuilt,
            applied: _,
            damage,
            retired,
            wake_at,
        } = output;
        if let Some(amnesia) = retired {
            // The process is about to end.
            let _ = self.retire.send(amnesia.to_string());
        }
        for damage in damage {
            self.metrics.damaged_files.inc();
            tracing::warn!("{damage}; look for errors of the disk, and for whatever else changes the data directory");
        }
        if let Some(snapshot) = installed {
            tracing::info!("{snapshot} of the other replicas took the place of the state");
        }
        if let Some(height) = rebuilt {
            tracing::info!("the state is built anew, from that of height {height} on");
        }
        let traced = trace::is_on();
        for outgoing in send {
            if traced {
                self.trace.sends(&outgoing);
            }
            let forward = match &outgoing.message {
                PeerMessage::Forward { id, .. } => Some(Event::Unsent(outgoing.to, *id)),
                _ => None,
            };
            if !self.peers.send(outgoing)
                && let Some(unsent) = forward
            {
                self.engine.handle(now, unsent);
            }
        }
        if let Some(prepared) = write {
            let work = Work::Commit { prepared, commands: write_commands };
            self.batches.send(work).expect("the thread of the log ends after this one");
        }
        if let Some(cut) = cut {
            self.batches.send(Work::Cut(cut)).expect("the thread of the log ends after this one");
        }
        for job in jobs {
            match job {
                // The log may wait for it: it must not wait for snapshots.
                Job::Note(_) => self.batches.send(Work::Note(job)).expect("the thread of the log ends after this one"),
                job => self.jobs.send(job).expect("the thread of the snapshots ends after this one"),
            }
        }
        self.answer(now, replies);
        self.wake_at = wake_at;
    }

    fn answer(&mut self, now: Moment, replies: Vec<(Token, Answer)>) {
        let traced = trace::is_on();
        let mut streams: HashMap<u64, Answers> = HashMap::new();
        let mut calls = Calls::new();
        for (token, answer) in replies {
            let caller = self.callers.remove(&token).expect("the engine answers each request once");
            let answer = match &caller.reply {
                ReplyTo::Stream { sink, .. } => self.untaken.bound(sink.untaken.bound(answer)),
                ReplyTo::Call { .. } => self.untaken.bound(answer),
            };
            if traced {
                self.trace.answered(token, &answer, now.since(caller.since));
            }
            self.metrics.observe_answer(caller.kind, &answer, Duration::from_micros(now.since(caller.since)));
            match caller.reply {
                ReplyTo::Call { reply, .. } => calls.push((reply, answer)),
                ReplyTo::Stream { sink, id } => {
                    let answers = streams.entry(sink.number).or_insert_with(|| Answers { sink, list: Vec::new() });
                    answers.list.push((id, answer));
                }
            }
        }
        if !calls.is_empty() {
            // It ends with the process.
            let _ = self.calls.send(calls);
        }
        for Answers { sink, list } in streams.into_values() {
            // A client that left needs no answer.
            let _ = sink.answers.send(list);
        }
    }

    fn publish_status(&mut self, now: Moment) {
        let status = self.engine.status(now);
        let before = self.publish.borrow().view;
        if status.view != before {
            tracing::debug!("view {} after {before}, {:?}", status.view, status.role);
        }
        if status.leader != self.publish.borrow().leader {
            match status.leader {
                Some(leader) => tracing::info!("{leader} leads view {}", status.view),
                None => tracing::info!("no leader heard in view {}", status.view),
            }
        }
        if let Some(found) = &status.divergence
            && self.publish.borrow().divergence.as_ref() != Some(found)
        {
            match found.state {
                StateDoubt::Over => tracing::warn!("this replica: {found}"),
                StateDoubt::Open | StateDoubt::OpenAgain | StateDoubt::Fenced | StateDoubt::FencedAgain => {
                    tracing::error!("this replica {found}");
                }
            }
        }
        if let Some(trouble) = &status.snapshots.trouble
            && self.publish.borrow().snapshots.trouble.as_ref() != Some(trouble)
        {
            tracing::warn!("trouble with the data: {trouble}");
        }
        if self.owes && !self.engine.owes() {
            self.owes = false;
            tracing::info!("the log is whole again: the other replicas brought what was missing");
        }
        self.metrics.observe_status(&status);
        self.published = now;
        self.publish.send_replace(status);
    }
}
