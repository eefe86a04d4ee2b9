//! Tests of the log during a snapshot installation, and of what a restart finds at each stage of one.

use std::sync::Arc;

use lockstep_consensus::{Record, RecordSeq, Recovered};
use lockstep_engine::log::{Bases, Log, LogError};
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockHeader, BlockRef, Digest, Epoch, FaultModel, Genesis, Height, LogTime, ReplicaId, ServiceId, Slot, View,
};
use lockstep_wal::{FileDisk, Options, Writer};
use tempfile::TempDir;

const REPLICA: ReplicaId = ReplicaId::from_bytes([1; 16]);

fn genesis() -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([9; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![REPLICA],
        machine: "KeyValue".into(),
        sessions_max: 64,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    }
}

fn block(view: u64, below: BlockRef) -> Block {
    let header = BlockHeader {
        service: genesis().service,
        epoch: Epoch::FIRST,
        view: View::new(view, Slot::new(1)),
        height: below.height.next(),
        parent: below.hash,
        body: Digest::ZERO,
        log_time: LogTime::from_millis(1),
        change: None,
    };
    Block::new(header, encode_body(&[]))
}

/// Returns the block of a snapshot that is not on the log's chain.
fn snapshot(view: u64, height: u64) -> BlockRef {
    BlockRef { view: View::new(view, Slot::new(1)), height: Height::new(height), hash: Digest::of(b"elsewhere") }
}

fn above(block: BlockRef) -> Recovered {
    Recovered::above(block, LogTime::from_millis(1), genesis().configuration())
}

struct Disk {
    folder: TempDir,
    seq: RecordSeq,
}

impl Disk {
    fn open(&self, snapshot: Option<BlockRef>) -> Result<(Log<FileDisk>, Recovered), LogError> {
        self.open_from([Recovered::new(genesis().configuration())].into_iter().chain(snapshot.map(above)), snapshot)
    }

    fn open_from(
        &self,
        bases: impl IntoIterator<Item = Recovered>,
        newest: Option<BlockRef>,
    ) -> Result<(Log<FileDisk>, Recovered), LogError> {
        let disk = Arc::new(FileDisk::open(self.folder.path()).expect("the temporary directory is usable"));
        let options = Options { segment_bytes: 64 << 10 };
        let newest = newest.unwrap_or(BlockRef::GENESIS);
        let bases = Bases { chains: bases.into_iter().collect(), newest, executed: None };
        let (mut log, recovered, _) = Log::open(disk, &genesis(), REPLICA, options, bases)?;
        log.initial_reservation(true);
        Ok((log, recovered))
    }

    fn push(&mut self, log: &mut Log<FileDisk>, record: Record) {
        self.seq = self.seq.next();
        log.push(self.seq, record);
    }
}

fn commit(log: &mut Log<FileDisk>, writer: &mut Writer<FileDisk>) {
    let batch = log.next_batch(&Default::default(), || true).expect("records are queued");
    writer.commit(&batch).expect("the commit succeeds");
    log.written(batch.seq());
}

/// Appends a chain with one block for each entry of `views`, each in its own batch. Returns its head.
fn grow(disk: &mut Disk, log: &mut Log<FileDisk>, writer: &mut Writer<FileDisk>, views: &[u64]) -> BlockRef {
    let mut head = BlockRef::GENESIS;
    for view in views {
        let block = block(*view, head);
        head = block.reference();
        disk.push(log, Record::Block(block));
        commit(log, writer);
    }
    head
}

#[test]
fn compaction_waits_for_durable_base_record() {
    let mut disk = Disk { folder: TempDir::new().expect("the temporary directory is usable"), seq: RecordSeq::ZERO };
    let (mut log, _) = disk.open(None).expect("the log opens");
    let mut writer = log.writer();
    let head = grow(&mut disk, &mut log, &mut writer, &[1; 40]);
    assert!(disk.folder.path().join("wal-000000000002.log").exists(), "several segments");
    // The snapshot arrives while a batch is being synced.
    disk.push(&mut log, Record::Block(block(1, head)));
    let in_flight = log.next_batch(&Default::default(), || true).expect("a block is queued");
    log.start_above(Height::new(100));
    disk.push(&mut log, Record::Base(snapshot(2, 100)));
    assert!(log.next_compaction().is_none() && !log.is_base_durable());
    writer.commit(&in_flight).expect("the commit succeeds");
    log.written(in_flight.seq());
    assert!(
        log.next_compaction().is_none() && !log.is_base_durable(),
        "the first batch does not contain the base record"
    );
    commit(&mut log, &mut writer);
    assert!(log.is_base_durable() && log.next_compaction().is_some());
}

/// Checks that the test above catches this planted bug, which the simulator rarely triggers. Run by `make planted`.
#[cfg(planted)]
#[test]
#[should_panic(expected = "log.next_compaction().is_none()")]
fn planted_log_cut_early_is_seen() {
    assert!(lockstep_types::planted::plant("log-cut-early"));
    compaction_waits_for_durable_base_record();
}

#[test]
fn compaction_keeps_replaced_blocks_until_their_replacement_is_durable() {
    let mut disk = Disk { folder: TempDir::new().expect("the temporary directory is usable"), seq: RecordSeq::ZERO };
    let (mut log, _) = disk.open(None).expect("the log opens");
    let mut writer = log.writer();
    grow(&mut disk, &mut log, &mut writer, &[1; 60]);
    let base = log.block(Height::new(20)).expect("the block is readable").reference();
    let replaced = log.segment_of(base.height.next()).expect("the block is written");
    disk.push(&mut log, Record::Block(block(2, base)));
    let waiting = log.next_batch(&Default::default(), || true).expect("a block is queued");
    let replacement = log.segment_of(base.height.next()).expect("the block is in a batch");
    assert!(replaced < replacement);

    log.compact_through(base.height);
    assert_eq!(log.next_compaction().map(|compaction| compaction.first_kept()), Some(replaced));
    writer.commit(&waiting).expect("the commit succeeds");
    log.written(waiting.seq());
    assert_eq!(log.next_compaction().map(|compaction| compaction.first_kept()), Some(replacement));
}

#[test]
fn interrupted_installation_over_stale_suffix_is_not_a_gap() {
    let mut disk = Disk { folder: TempDir::new().expect("the temporary directory is usable"), seq: RecordSeq::ZERO };
    let (mut log, _) = disk.open(None).expect("the log opens");
    let mut writer = log.writer();
    // The blocks of view 4 were never committed. View 5 continued from view 3, and the snapshot is on that chain.
    let head = grow(&mut disk, &mut log, &mut writer, &[1, 1, 4, 4]);
    drop((log, writer));
    let fetched = snapshot(3, 3);
    assert!(matches!(disk.open(Some(fetched)), Err(LogError::SnapshotNotInLog { snapshot }) if snapshot == fetched));
    let (_, recovered) = disk.open(None).expect("the log opens without the snapshot");
    assert_eq!(recovered.chain().head(), head);
    // Once the base record is durable, the log cannot be opened without the snapshot.
    let (mut log, _) = disk.open(None).expect("the log still opens");
    let mut writer = log.writer();
    disk.push(&mut log, Record::Base(fetched));
    commit(&mut log, &mut writer);
    drop((log, writer));
    let (_, recovered) = disk.open(Some(fetched)).expect("the log opens on the snapshot");
    assert_eq!(recovered.chain().head(), fetched);
    assert!(matches!(disk.open(None), Err(LogError::Gap { .. })), "acknowledged blocks are missing");
}

#[test]
fn interrupted_installation_far_above_log_is_skipped() {
    let mut disk = Disk { folder: TempDir::new().expect("the temporary directory is usable"), seq: RecordSeq::ZERO };
    let fetched = snapshot(1, 100);
    assert!(matches!(disk.open(Some(fetched)), Err(LogError::SnapshotNotInLog { .. })), "the log is empty");
    let (mut log, _) = disk.open(None).expect("the log opens");
    let mut writer = log.writer();
    let head = grow(&mut disk, &mut log, &mut writer, &[1, 1]);
    drop((log, writer));
    assert!(matches!(disk.open(Some(fetched)), Err(LogError::SnapshotNotInLog { snapshot }) if snapshot == fetched));
    let (log, recovered) = disk.open(None).expect("the log opens without the snapshot");
    assert_eq!((recovered.chain().head(), log.watermark().rank), (head, head.rank()));
}

#[test]
fn sole_remaining_snapshot_becomes_base_and_watermark() {
    // The previous snapshot is corrupt, so this one is the only possible base. The watermark must cover it, because
    // peers will remember what the replica reports.
    let mut disk = Disk { folder: TempDir::new().expect("the temporary directory is usable"), seq: RecordSeq::ZERO };
    let (mut log, _) = disk.open(None).expect("the log opens");
    let mut writer = log.writer();
    grow(&mut disk, &mut log, &mut writer, &[1, 1]);
    drop((log, writer));
    let fetched = snapshot(1, 100);
    let (mut log, recovered) = disk.open_from([above(fetched)], Some(fetched)).expect("the only base is accepted");
    assert_eq!((recovered.chain().head(), log.watermark().rank), (fetched, fetched.rank()));
    let mut writer = log.writer();
    let next = block(1, fetched);
    disk.push(&mut log, Record::Block(next.clone()));
    commit(&mut log, &mut writer);
    drop((log, writer));
    let (_, recovered) = disk.open_from([above(fetched)], Some(fetched)).expect("the log continues above the snapshot");
    assert_eq!(recovered.chain().head(), next.reference());
    assert!(matches!(disk.open(None), Err(LogError::Gap { .. })), "acknowledged blocks are missing");
}
