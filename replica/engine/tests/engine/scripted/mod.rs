//! A test harness for one engine on a real directory. The test scripts the messages of its two peers.

use std::path::Path;
use std::sync::Arc;

use lockstep_consensus::{Message, Moment, RoleName};
use lockstep_engine::{Answer, Engine, EngineOptions, Event, Identity, Operation, PeerMessage, Token};
use lockstep_types::block::encode_body;
use lockstep_types::kv::KvRequest;
use lockstep_types::{
    Block, BlockHeader, BlockRef, Command, Digest, Epoch, FaultModel, Genesis, Height, LogTime, ReplicaId, ServiceId,
    Slot, View,
};
use lockstep_wal::{FileDisk, Writer};

pub const PEER: Slot = Slot::new(2);
pub const SERVICE: ServiceId = ServiceId::from_bytes([5; 16]);

pub struct Host {
    pub engine: Engine<FileDisk>,
    writer: Writer<FileDisk>,
    pub now: Moment,
    /// The simulated duration of a log write, in microseconds.
    pub write_latency: u64,
    pub proposed: Vec<Block>,
    pub sent: Vec<PeerMessage>,
    pub replies: Vec<(Token, Answer)>,
}

pub fn view(round: u64, leader: u32) -> View {
    View::new(round, Slot::new(leader))
}

impl Host {
    /// Starts a replica that has not entered any view.
    pub fn start(folder: &Path) -> Host {
        let disk = Arc::new(FileDisk::open(folder).unwrap());
        let mut identity = Identity::start(&*disk, [1; 16]).unwrap();
        let others = [2, 3].map(|number| ReplicaId::from_bytes([number; 16]));
        let genesis = Genesis {
            service: SERVICE,
            fault_model: FaultModel::Crash,
            voters: vec![identity.replica, others[0], others[1]],
            machine: "KeyValue".into(),
            sessions_max: 64,
            reply_bytes_max: 1 << 20,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        identity.adopt(genesis, &*disk).unwrap();
        let now = Moment::from_micros(1_000_000);
        let mut engine = Engine::start(disk, &identity, EngineOptions::default(), now).unwrap();
        let writer = engine.take_writer();
        Host { engine, writer, now, write_latency: 0, proposed: Vec::new(), sent: Vec::new(), replies: Vec::new() }
    }

    /// Starts a replica that leads view 1.1 and has committed the no-op of that view.
    pub fn leading(folder: &Path) -> Host {
        let mut host = Host::start(folder);
        host.now = host.now.plus(700_000);
        host.turn();
        let (current, head) = (View::ZERO, BlockRef::GENESIS);
        let (would_leave, fenced) = (true, false);
        host.receive(Message::PreCheckReply { view: view(1, 1), would_leave, current, head, committed: head, fenced });
        host.receive(Message::Timeout { view: view(1, 1), rank: head, faults: Vec::new(), fenced: false });
        host.acknowledge(view(1, 1));
        assert_eq!(host.engine.status(host.now).role, RoleName::Leader);
        host
    }

    /// Starts a replica that follows [`PEER`] in view 1.2.
    pub fn following(folder: &Path) -> Host {
        let mut host = Host::start(folder);
        host.receive(heartbeat());
        assert_eq!(host.engine.leader(host.now), Some(PEER));
        host
    }

    /// Advances the clock, with a heartbeat from the leader every 50 ms.
    pub fn follow_for(&mut self, millis: u64) {
        for _ in 0..millis / 50 {
            self.now = self.now.plus(50_000);
            self.receive(heartbeat());
        }
    }

    /// Delivers an event without polling the engine.
    pub fn deliver(&mut self, event: Event) {
        self.engine.handle(self.now, event);
    }

    /// Polls the engine and commits its batches until it has nothing more to write.
    pub fn turn(&mut self) {
        loop {
            let output = self.engine.poll(self.now, LogTime::from_millis(1_700_000_000_000)).unwrap();
            for outgoing in output.send {
                if let PeerMessage::Consensus(Message::Propose { block, .. }) = &outgoing.message
                    && outgoing.to == PEER
                {
                    self.proposed.push(block.clone());
                }
                self.sent.push(outgoing.message);
            }
            self.replies.extend(output.replies);
            let Some(batch) = output.write else { return };
            self.writer.commit(&batch).unwrap();
            self.now = self.now.plus(self.write_latency);
            self.engine.handle(self.now, Event::Written(batch.seq()));
        }
    }

    /// Delivers a consensus message from [`PEER`] and polls the engine.
    pub fn receive(&mut self, message: Message) {
        self.deliver(from_peer(PeerMessage::Consensus(message)));
        self.turn();
    }

    pub fn acknowledge(&mut self, view: View) {
        let block = self.proposed.last().expect("a block was proposed").reference();
        let (applied, digest) = (Height::ZERO, Digest::ZERO);
        self.receive(Message::Ack { view, height: block.height, hash: block.hash, applied, digest });
    }

    pub fn ask(&mut self, token: u64, operation: Operation) {
        self.ask_within(token, operation, 60_000);
    }

    pub fn ask_within(&mut self, token: u64, operation: Operation, millis: u64) {
        let deadline = self.now.plus(millis * 1_000);
        self.engine.handle(self.now, Event::Request { token: Token(token), operation, deadline });
        self.turn();
    }

    pub fn get_within(&mut self, token: u64, millis: u64) {
        self.ask_within(token, Operation::Read(KvRequest::Get { key: "k".into() }.encode()), millis);
    }

    pub fn open_session(&mut self, token: u64) {
        self.open_session_within(token, 60_000);
    }

    pub fn open_session_within(&mut self, token: u64, millis: u64) {
        self.ask_within(token, Operation::Command(Command::OpenSession { nonce: [1; 16] }.encode()), millis);
    }

    /// Submits a put without a session.
    pub fn put(&mut self, token: u64) {
        let body = KvRequest::Put { key: "k".into(), value: "v".into() }.encode();
        self.ask(token, Operation::Command(Command::Plain { body }.encode()));
    }
}

/// Returns an empty block on top of `parent`.
pub fn empty_block(view: View, parent: BlockRef) -> Block {
    let header = BlockHeader {
        service: SERVICE,
        epoch: Epoch::FIRST,
        view,
        height: parent.height.next(),
        parent: parent.hash,
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1_700_000_000_000),
        change: None,
    };
    Block::new(header, encode_body(&[]))
}

/// Returns a heartbeat from the leader of view 1.2.
pub fn heartbeat() -> Message {
    let head = BlockRef::GENESIS;
    Message::Heartbeat { view: view(1, 2), round: 1, head, committed: head, acknowledged: head.height }
}

/// Wraps a message as an event from [`PEER`].
pub fn from_peer(message: PeerMessage) -> Event {
    Event::Peer { from: PEER, epoch: Epoch::FIRST, message }
}
