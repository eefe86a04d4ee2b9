//! The replica's side of a watch stream. It executes the watcher's commands and the hub's steps, one at a time.

use lockstep_etcd::watch::{Options, Read, ReadError, Step, StreamId, oldest_revision};
use lockstep_etcd::{Budget, Head};
use prost::Message as _;

use super::*;

/// The number of unread responses at which the transport stops polling a stream.
const UNREAD_MAX: usize = 3;

/// A request on a stream.
pub(super) enum StreamCommand {
    Create(pb::WatchCreateRequest),
    Cancel(i64),
    Progress,
}

/// What a stream does when it continues.
enum Task {
    /// It waits for a barrier before it executes these commands.
    Barrier(Vec<StreamCommand>),
    Execute(Vec<StreamCommand>, Head),
    Collect(Read),
}

/// A stream between a watcher and a replica process. When either ends it, the unread responses are lost.
pub(super) struct Stream {
    pub replica: usize,
    process: u64,
    id: StreamId,
    commands: Vec<StreamCommand>,
    task: Option<Task>,
    unread: VecDeque<pb::WatchResponse>,
    is_scheduled: bool,
    /// Whether it waits for the watcher to read a response.
    is_blocked: bool,
}

impl World {
    /// Opens a stream to a running replica.
    pub(super) fn open_stream(&mut self, watcher: usize, replica: usize) {
        let id = self.hub(replica).hub.open(watcher);
        let process = self.hosts[replica].process;

        let this = &mut self.watchers[watcher];
        this.streams += 1;
        this.stream = Some(Stream {
            replica,
            process,
            id,
            commands: Vec::new(),
            task: None,
            unread: VecDeque::new(),
            is_scheduled: false,
            is_blocked: false,
        });
    }

    pub(super) fn close_stream(&mut self, watcher: usize) {
        if let Some(Stream { replica, process, id, .. }) = self.watchers[watcher].stream.take()
            && self.hosts[replica].process == process
        {
            self.hub(replica).hub.close(id);
        }
    }

    /// Returns the replica of a watcher's stream, unless the stream or the process has ended.
    pub(super) fn serving(&self, watcher: usize) -> Option<usize> {
        let stream = self.watchers[watcher].stream.as_ref()?;
        (self.hosts[stream.replica].process == stream.process).then_some(stream.replica)
    }

    pub(super) fn is_stream_open(&self, watcher: usize, stream: u64) -> bool {
        self.watchers[watcher].streams == stream && self.serving(watcher).is_some()
    }

    pub(super) fn send_stream_command(&mut self, watcher: usize, command: StreamCommand) {
        self.stream(watcher).commands.push(command);
        self.wake_stream(watcher);
    }

    /// Takes the oldest unread response.
    pub(super) fn read_stream(&mut self, watcher: usize) -> pb::WatchResponse {
        let stream = self.stream(watcher);
        let response = stream.unread.pop_front().expect("a watcher reads only while there are responses");
        let has_more = !stream.unread.is_empty();
        let was_blocked = std::mem::take(&mut stream.is_blocked);
        if has_more {
            self.schedule_receive(watcher);
        }
        if was_blocked {
            self.wake_stream(watcher);
        }
        response
    }

    pub(super) fn wake_stream(&mut self, watcher: usize) {
        if !self.stream(watcher).is_scheduled {
            self.stream(watcher).is_scheduled = true;
            let replica = self.stream(watcher).replica;
            let stream = self.watchers[watcher].streams;
            self.schedule_etcd(0, EtcdEvent::Serve { replica, watcher, stream });
        }
    }

    /// Continues a stream until it next has to wait.
    pub(super) fn serve_stream(&mut self, watcher: usize) -> Result<(), Violation> {
        let stream = self.stream(watcher);
        stream.is_scheduled = false;
        stream.is_blocked = stream.unread.len() >= UNREAD_MAX;
        if stream.is_blocked {
            self.counters.add(Kind::StreamBlocked);
            return Ok(());
        }
        let replica = stream.replica;
        let id = stream.id;
        match stream.task.take() {
            waiting @ Some(Task::Barrier(_)) => {
                stream.task = waiting;
                return Ok(());
            }
            Some(Task::Execute(commands, head)) => {
                for command in commands {
                    self.execute_stream_command(watcher, command, &head);
                }
            }
            Some(Task::Collect(read)) => self.collect_batch(watcher, &read),
            None if !stream.commands.is_empty() => return self.begin_commands(watcher),
            None => match self.hub(replica).hub.step(id) {
                Some(Step::Read(read)) => self.stream(watcher).task = Some(Task::Collect(read)),
                Some(Step::Progress { id, revision }) => self.send_response(watcher, response(id, revision)),
                None => return Ok(()),
            },
        }
        if self.serving(watcher).is_some() {
            self.wake_stream(watcher);
        }
        Ok(())
    }

    /// Continues the stream that waits for this answer and returns true, if the answer belongs to a barrier.
    pub(in crate::world) fn answer_barrier(&mut self, replica: usize, token: Token, answer: &Answer) -> bool {
        let barrier = self.hosts[replica].watch_hub.as_mut().and_then(|task| task.barriers.remove(&token));
        if let Some((watcher, _)) = barrier.filter(|(watcher, stream)| self.is_stream_open(*watcher, *stream)) {
            match (self.stream(watcher).task.take(), answer) {
                (Some(Task::Barrier(commands)), Answer::Read(_)) => self.read_head(watcher, commands),
                _ => self.close_stream(watcher),
            }
        }
        barrier.is_some()
    }

    fn begin_commands(&mut self, watcher: usize) -> Result<(), Violation> {
        let stream = self.stream(watcher);
        let replica = stream.replica;
        let commands = std::mem::take(&mut stream.commands);
        if !commands.iter().any(|command| matches!(command, StreamCommand::Create(watch) if watch.start_revision == 0))
        {
            self.read_head(watcher, commands);
            return Ok(());
        }
        stream.task = Some(Task::Barrier(commands));
        self.hosts[replica].next_token += 1;
        let token = Token(self.hosts[replica].next_token);
        let stream = self.watchers[watcher].streams;
        self.hub(replica).barriers.insert(token, (watcher, stream));
        let deadline = self.local(replica).plus(4 * self.plan.second);
        self.handle(replica, EngineEvent::Request { token, operation: Operation::Barrier, deadline })
    }

    fn read_head(&mut self, watcher: usize, commands: Vec<StreamCommand>) {
        let replica = self.stream(watcher).replica;
        let Some(head) = self.inspect(replica, |view, _| view.head()) else { return self.close_stream(watcher) };
        self.stream(watcher).task = Some(Task::Execute(commands, head));
        self.wake_stream(watcher);
    }

    fn execute_stream_command(&mut self, watcher: usize, command: StreamCommand, head: &Head) {
        let Stream { replica, id: stream, .. } = *self.stream(watcher);
        let hub = &mut self.hub(replica).hub;
        match command {
            StreamCommand::Cancel(id) => _ = hub.cancel(stream, id),
            StreamCommand::Progress => hub.request_progress(stream, head.revision),
            StreamCommand::Create(watch) => {
                let options = Options::from(&watch).after_compaction(head.compacted);
                let id = hub.create(stream, options, head.revision).expect("a watcher sends only valid watches");
                self.wake_hub(replica);
                self.send_response(watcher, pb::WatchResponse { created: true, ..response(id, head.revision) });
                if (1..oldest_revision(head)).contains(&watch.start_revision) {
                    self.counters.add(Kind::WatchTooOld);
                    self.cancel_compacted(watcher, id, oldest_revision(head));
                }
            }
        }
    }

    fn collect_batch(&mut self, watcher: usize, read: &Read) {
        let Stream { replica, id: stream, .. } = *self.stream(watcher);
        let mut budget = Budget { entries: u64::MAX, bytes: usize::MAX };
        let from_store = || self.inspect(replica, |view, _| (read.in_store(view, &mut budget), Kind::BatchFromStore));
        let from_window = read.in_window().map(|batch| (Ok(batch), Kind::BatchFromWindow));
        let Some((result, source)) = from_window.or_else(from_store) else { return self.close_stream(watcher) };
        match result {
            Ok(batch) => {
                self.counters.add(source);
                self.hub(replica).hub.complete(stream, &batch);
                let header = response(read.id, batch.through).header;
                for encoded in batch.into_responses(header) {
                    self.send_response(
                        watcher,
                        pb::WatchResponse::decode(encoded).expect("the hub encodes valid responses"),
                    );
                }
            }
            Err(ReadError::Compacted(oldest)) => {
                self.counters.add(Kind::WatchOvertaken);
                self.cancel_compacted(watcher, read.id, oldest);
            }
            Err(ReadError::TooLarge) => unreachable!("the budget is unlimited"),
        }
    }

    fn cancel_compacted(&mut self, watcher: usize, id: i64, compact_revision: i64) {
        let Stream { replica, id: stream, .. } = *self.stream(watcher);
        self.hub(replica).hub.cancel(stream, id);
        self.send_response(watcher, pb::WatchResponse { canceled: true, compact_revision, ..response(id, 0) });
    }

    fn send_response(&mut self, watcher: usize, response: pb::WatchResponse) {
        self.stream(watcher).unread.push_back(response);
        if self.stream(watcher).unread.len() == 1 {
            self.schedule_receive(watcher);
        }
    }

    fn schedule_receive(&mut self, watcher: usize) {
        let stream = self.watchers[watcher].streams;
        self.schedule_etcd(self.etcd_plan().late_readers, EtcdEvent::Receive { watcher, stream });
    }

    fn stream(&mut self, watcher: usize) -> &mut Stream {
        self.watchers[watcher].stream.as_mut().expect("the watcher has a stream")
    }
}

fn response(watch_id: i64, revision: i64) -> pb::WatchResponse {
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    pb::WatchResponse { header, watch_id, ..Default::default() }
}
