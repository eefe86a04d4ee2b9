//! Fuzzes what a replica reads at startup: the files `identity`, `fence`, `rounds`, `inventory` and `owed`, and the
//! log's records and batch metadata.
//!
//! The input describes mutations of a fixture replica's data. Checksums are computed afterwards, because the fuzzer
//! would never guess them. The replica must either refuse to start, or start and survive several election timeouts. The
//! `wal` target covers damage that checksums detect, and `snapshot` and `manifest` cover snapshots.
#![no_main]

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_engine::log::{recovery, reservation};
use lockstep_engine::snapshot_files::inventory;
use lockstep_engine::{Engine, EngineOptions, Event, Identity, fence, identity, sealed};
use lockstep_fixtures::{Fixtures, from_dump, from_hex};
use lockstep_fuzz::fuzz_target;
use lockstep_types::LogTime;
use lockstep_types::codec::Writer;
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_wal::{Disk, Options, WalId};

#[path = "../../../replica/wal/tests/wal/common.rs"]
mod common;

use common::{Batch, Image, MemDisk, open_with};

/// A segment size at which all fixture records fit into one batch.
const SEGMENTS: Options = Options { segment_bytes: 64 << 10 };

const FILES: [&str; 5] = [identity::FILE, fence::FILE, reservation::FILE, inventory::FILE, recovery::FILE];

/// One piece of data that startup reads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    /// A file, without its checksum.
    File(&'static str),
    /// The batch metadata. If it is removed, no log is written.
    BatchMetadata,
    /// A log record: its kind, then its payload.
    Record(usize),
}

type Parts = BTreeMap<Part, Vec<u8>>;

/// The first fixture replica. Its log has blocks, hard state and a log base.
struct Frozen {
    id: WalId,
    snapshots: Image,
    /// The replica's own data.
    parts: Parts,
    /// Initial contents for mutating the files that the replica does not have.
    others: Parts,
    records: usize,
}

static FROZEN: LazyLock<Frozen> = LazyLock::new(|| {
    let frozen = load_fixture();
    assert!(start(&frozen, &frozen.parts).is_some(), "the unmodified fixture must start");
    frozen
});

fuzz_target!(|data: &[u8]| {
    if let Some(engine) = start(&FROZEN, &mutate(&FROZEN, data)) {
        run_alone(engine);
    }
});

fn load_fixture() -> Frozen {
    let files = fs::read_dir(Fixtures::of("v1", "data").folder().join("1")).expect("a fixture folder");
    let file = |entry: std::io::Result<fs::DirEntry>| {
        let path = entry.expect("a fixture file").path();
        let bytes = from_dump(&fs::read_to_string(&path).expect("a fixture file")).expect("a dump");
        (path.file_stem().expect("a name").to_string_lossy().into_owned(), Arc::new(bytes))
    };
    let mut image: Image = files.map(file).collect();
    let file = image.remove(identity::FILE).expect("the fixture has an identity").to_vec();
    let Identity { replica, genesis, .. } = Identity::read(file.clone()).expect("a fixture identity");
    let id = WalId {
        service: *genesis.expect("the fixture has a genesis").service.as_bytes(),
        replica: *replica.as_bytes(),
    };
    let log = open_with(&MemDisk::of(image.clone()), id, SEGMENTS).expect("a fixture log");
    image.retain(|name, _| !lockstep_wal::is_segment(name));

    let metadata = log.recovery.metadata.expect("the fixture has batches").to_vec();
    let mut recovery_target = Writer::default();
    recovery_target.u16(FORMAT_VERSION).bytes(&metadata).u64(0).u64(0);
    let unsealed = |bytes| sealed::open(bytes).expect("a fixture file is intact");
    let alone = |name| {
        let hex = fs::read_to_string(Fixtures::of("v1", name).folder().join(format!("{name}.hex")));
        (Part::File(name), unsealed(from_hex(&hex.expect("a fixture file")).expect("digits")))
    };
    let others =
        [alone(fence::FILE), alone(inventory::FILE), (Part::File(recovery::FILE), recovery_target.finish())].into();
    let mut parts = Parts::from([
        (Part::File(identity::FILE), unsealed(file)),
        alone(reservation::FILE),
        (Part::BatchMetadata, metadata),
    ]);
    for (number, (_, kind, payload)) in log.records.iter().enumerate() {
        parts.insert(Part::Record(number), [&[*kind], &payload[..]].concat());
    }
    Frozen { id, snapshots: image, parts, others, records: log.records.len() }
}

/// Applies the mutations in `data`. Each has a five-byte header, followed by the bytes to write.
fn mutate(frozen: &Frozen, mut data: &[u8]) -> Parts {
    let mut parts = frozen.parts.clone();
    while let Some((&[which, what, low, high, count], rest)) = data.split_first_chunk() {
        let written;
        (written, data) = rest.split_at(rest.len().min(count.into()));
        let part = match usize::from(which).checked_sub(128) {
            // Allow two records beyond the existing ones, so that the log can grow.
            Some(record) => Part::Record(record % (frozen.records + 2)),
            None => {
                FILES.get(usize::from(which) % (FILES.len() + 1)).map_or(Part::BatchMetadata, |name| Part::File(name))
            }
        };
        let bytes = parts.entry(part).or_insert_with(|| frozen.others.get(&part).cloned().unwrap_or_default());
        let at = usize::from(u16::from_le_bytes([low, high])) % (bytes.len() + 1);
        let upto = |count: usize| at..bytes.len().min(at + count);
        match what % 5 {
            0 => drop(bytes.splice(upto(written.len()), written.iter().copied())),
            1 => drop(bytes.splice(at..at, written.iter().copied())),
            2 => drop(bytes.splice(at.., written.iter().copied())),
            // Coverage guidance does not find `u64::MAX` by itself.
            3 => drop(bytes.splice(upto(8), u64::MAX.to_le_bytes())),
            _ => drop(parts.remove(&part)),
        }
    }
    parts
}

/// Starts an engine from these parts. Returns `None` if it refuses to start or the records do not fit in a log.
fn start(frozen: &Frozen, parts: &Parts) -> Option<(Engine<MemDisk>, Arc<MemDisk>)> {
    let disk = MemDisk::of(frozen.snapshots.clone());
    let mut records = Vec::new();
    for (part, bytes) in parts {
        match part {
            Part::File(name) => disk.replace(name, &sealed::seal(bytes.clone())).expect("the disk is fine"),
            Part::Record(_) => records.extend(bytes.split_first().map(|(kind, payload)| (*kind, payload.to_vec()))),
            Part::BatchMetadata => {}
        }
    }
    if let Some(metadata) = parts.get(&Part::BatchMetadata) {
        let mut log = open_with(&disk, frozen.id, SEGMENTS).expect("a new log");
        let records = common::records(&Batch { records, metadata: Vec::new() });
        let (batch, _) = log.wal.prepare(records, Bytes::copy_from_slice(metadata)).ok()?;
        log.writer.commit(&batch).expect("the disk is fine");
    }
    let identity = Identity::start(&*disk, [7; 16]).ok()?;
    let options = EngineOptions { wal: SEGMENTS, block_bytes: 8 << 10, ..EngineOptions::default() };
    let engine = Engine::start(Arc::clone(&disk), &identity, options, Moment::default()).ok()?;
    Some((engine, disk))
}

/// Runs the engine for a few seconds without peers, so that it uses and rewrites the data that it loaded.
fn run_alone((mut engine, disk): (Engine<MemDisk>, Arc<MemDisk>)) {
    let mut writer = engine.take_writer();
    for second in 0..4 {
        let now = Moment::from_micros(second * 1_000_000);
        let Ok(output) = engine.poll(now, LogTime::from_millis(second * 1_000)) else { return };
        if let Some(batch) = output.write {
            writer.commit(&batch).expect("the disk is fine");
            engine.handle(now, Event::Written(batch.seq()));
        }
        for job in output.jobs {
            engine.handle(now, Event::Job(job.run(&*disk)));
        }
    }
}
