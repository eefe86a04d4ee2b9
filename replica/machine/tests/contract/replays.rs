//! What a faulty proposer achieves by putting old frames before a new one.

use bytes::Bytes;
use lockstep_machine::Executor;
use lockstep_proof::{Body, Frame, Request, Signer};
use lockstep_types::block::decode_body;
use lockstep_types::kv::KvRequest;
use lockstep_types::{
    Block, BlockHeader, Change, Command, Digest, Epoch, FailureCode, Height, LogTime, Outcome, SessionId, Slot, View,
};

use crate::format_v4::{ADMIN, genesis, key};

/// A service with one large value and one session.
pub struct Service {
    pub executor: Executor,
    tick: Option<u64>,
    session: SessionId,
}

pub fn frame(seen: u64, requests: &[Request]) -> Frame {
    let requests: Vec<Bytes> = requests.iter().map(Request::encode).collect();
    Frame::sign(genesis().service, &key(ADMIN), Frame::nonce(Height::new(seen), [7; 16]), 0, &requests).unwrap()
}

pub fn block(height: Height, frames: &[Frame], tick: Option<u64>) -> Block {
    let header = BlockHeader {
        service: genesis().service,
        epoch: Epoch::FIRST,
        view: View::new(1, Slot::new(1)),
        height,
        parent: Digest::ZERO,
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1_700_000_000_000 + height.get()),
        change: frames[0].membership_change().map(|(change, _)| change),
    };
    Block::new(header, Body { frames: frames.into(), snapshot: false }.to_bytes_with_tick(tick))
}

fn get() -> Bytes {
    KvRequest::Get { key: Bytes::from("large") }.encode()
}

fn put(key: &'static str, bytes: usize) -> Bytes {
    KvRequest::Put { key: Bytes::from(key), value: vec![0; bytes].into() }.encode()
}

impl Service {
    pub fn new(tick: Option<u64>) -> Self {
        let session = SessionId { height: Height::new(1), index: 1 };
        let mut service = Service { executor: Executor::new(&genesis()).unwrap(), tick, session };
        let open = Request::Command(Command::OpenSession { nonce: [1; 16] });
        assert_eq!(service.apply(&[frame(0, &[open])]), [Outcome::SessionOpened { session }]);
        service.apply(&[frame(1, &[service.execute(1, put("large", 512 << 10))])]);
        service
    }

    fn execute(&self, sequence: u64, body: Bytes) -> Request {
        Request::Command(Command::Execute { session: self.session, sequence, acknowledged: 0, body })
    }

    fn apply(&mut self, frames: &[Frame]) -> Vec<Outcome> {
        let block = block(self.executor.applied().next(), frames, self.tick);
        self.executor.apply(block.header(), block.hash(), &decode_body(block.body().clone()).unwrap()).outcomes
    }

    /// Applies a block with 128 MiB of old reads, a new write and a new read. Returns all outcomes.
    pub fn flood_with_reads(&mut self) -> Vec<Outcome> {
        // The second frame has the random nonce of an older client.
        let [old, older] = [1, 0x77_7777_7777].map(|seen| frame(seen, &vec![Request::Query(get()); 128]));
        self.apply(&[old, older, frame(2, &[self.execute(2, put("new", 1)), Request::Query(get())])])
    }
}

fn replies(outcomes: &[Outcome]) -> usize {
    outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Replied { .. })).count()
}

#[test]
fn replayed_reads_displace_neither_a_write_nor_a_new_read() {
    let outcomes = Service::new(Some(1)).flood_with_reads();
    assert_eq!(replies(&outcomes[256..]), 2);
    assert_eq!(replies(&outcomes), 65, "the reads have a budget of 32 MiB");
}

#[test]
fn blocks_of_level_3_keep_their_outcomes() {
    let outcomes = Service::new(None).flood_with_reads();
    assert_eq!(replies(&outcomes[..64]), 64);
    assert!(outcomes[64..].iter().all(|outcome| *outcome == Outcome::Failed { failure: FailureCode::Busy.into() }));
}

#[test]
fn replayed_retries_displace_neither_a_write_nor_a_new_retry() {
    for (tick, served) in [(None, 0), (Some(1), 2)] {
        let mut service = Service::new(tick);
        let large = service.execute(2, get());
        service.apply(&[frame(2, std::slice::from_ref(&large))]);
        let new = frame(3, &[large.clone(), service.execute(3, put("new", 1))]);
        let outcomes = service.apply(&[frame(2, &vec![large; 100]), new]);
        assert_eq!(replies(&outcomes[100..]), served);
        assert!(replies(&outcomes) <= 33, "the retries have a budget of 16 MiB");
    }
}

#[test]
fn replayed_opens_evict_no_session_and_keep_no_client_out() {
    let open = |nonce| Request::Command(Command::OpenSession { nonce: [nonce; 16] });
    let opened = |outcome: &Outcome| match outcome {
        Outcome::SessionOpened { session } => Some(*session),
        _ => None,
    };
    let replays = frame(1, &(10..200).map(open).collect::<Vec<_>>());
    for (tick, served) in [(None, 0), (Some(1), 1)] {
        let mut service = Service::new(tick);
        service.session = opened(&service.apply(&[frame(0, &[open(2)]), replays.clone()])[0]).unwrap();
        assert_eq!(replies(&service.apply(&[frame(3, &[service.execute(1, put("new", 1))])])), served);

        // The table is full. A new client gets in with its second frame, and one of release 0.1.1 with its first.
        assert_eq!(opened(&service.apply(&[frame(0, &[open(3)])])[0]).is_some(), tick.is_none());
        let outcomes = service.apply(&[replays.clone(), frame(5, &[open(3)]), frame(0x77_7777_7777, &[open(4)])]);
        assert_eq!(outcomes[190..].iter().filter_map(opened).count(), 2);
    }
}

#[test]
fn second_membership_change_cannot_share_the_success_of_the_first() {
    let changes = [5, 6].map(|seed| Change::AddStandby { replica: key(seed).public_key().replica_id() });
    let requests = changes.map(|change| Request::ChangeMembers { change, epoch: Epoch::FIRST });
    let frames = requests.clone().map(|request| frame(0, &[request]));
    let decodes = |block: Block| Block::decode([&block.header().encode()[..], block.body()].concat().into()).is_ok();
    assert!(decodes(block(Height::new(1), &frames[..1], None)));
    assert!(!decodes(block(Height::new(1), &frames, None)));
    // A frame with both asks for no change.
    assert_eq!(replies(&Service::new(Some(1)).apply(&[frame(0, &requests)])), 0);
}
