//! What a start reads beside snapshots: identity, fence, rounds, inventory and what is owed, and the note and records of the log. Bytes say
//! how those of a frozen replica are changed; digests are made afterwards, since no bytes would guess them. The replica refuses, or starts
//! and lives through some elections of its own. Not here: damage below the digests (`wal`), snapshots (`snapshot`, `manifest`).
#![no_main]

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_engine::divergence::fence;
use lockstep_engine::log::{owed, rounds};
use lockstep_engine::snapshots::inventory;
use lockstep_engine::{Engine, EngineOptions, Event, Identity, identity, sealed};
use lockstep_fixtures::{Fixtures, from_dump, from_hex};
use lockstep_fuzz::fuzz_target;
use lockstep_types::LogTime;
use lockstep_types::codec::Writer;
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_wal::{Disk, Options, WalId};

#[path = "../../../replica/wal/tests/common/mod.rs"]
mod common;

use common::{Batch, Image, MemDisk, open_with};

/// The frozen records fit into one batch.
const SEGMENTS: Options = Options { segment_bytes: 64 << 10 };

const FILES: [&str; 5] = [identity::FILE, fence::FILE, rounds::FILE, inventory::FILE, owed::FILE];

/// Something that a start reads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    /// Without its digest.
    File(&'static str),
    /// Without it there is no log.
    Note,
    /// Its kind, then its payload.
    Record(usize),
}

type Parts = BTreeMap<Part, Vec<u8>>;

/// The first of the frozen replicas, whose log has blocks, promises and a base.
struct Frozen {
    id: WalId,
    snapshots: Image,
    /// What it has.
    parts: Parts,
    /// What the files that it does not have are changed from.
    others: Parts,
    records: usize,
}

static FROZEN: LazyLock<Frozen> = LazyLock::new(|| {
    let frozen = thaw();
    assert!(start(&frozen, &frozen.parts).is_some(), "it does not start unchanged, so no change would show anything");
    frozen
});

fuzz_target!(|data: &[u8]| {
    if let Some(engine) = start(&FROZEN, &changed(&FROZEN, data)) {
        live(engine);
    }
});

fn thaw() -> Frozen {
    let files = fs::read_dir(Fixtures::of("v1", "data").folder().join("1")).expect("a frozen folder");
    let file = |entry: std::io::Result<fs::DirEntry>| {
        let path = entry.expect("a frozen file").path();
        let bytes = from_dump(&fs::read_to_string(&path).expect("a frozen file")).expect("a dump");
        (path.file_stem().expect("a name").to_string_lossy().into_owned(), Arc::new(bytes))
    };
    let mut image: Image = files.map(file).collect();
    let file = image.remove(identity::FILE).expect("it has one").to_vec();
    let Identity { replica, genesis, .. } = Identity::read(file.clone()).expect("a frozen identity");
    let id = WalId { service: *genesis.expect("it is a member").service.as_bytes(), replica: *replica.as_bytes() };
    let log = open_with(&MemDisk::of(image.clone()), id, SEGMENTS).expect("a frozen log");
    image.retain(|name, _| !lockstep_wal::is_segment(name));

    let note = log.recovery.note.expect("it has batches").to_vec();
    let mut owes = Writer::default();
    owes.u16(FORMAT_VERSION).bytes(&note).u64(0).u64(0);
    let unsealed = |bytes| sealed::open(bytes).expect("a frozen file is whole");
    let alone = |name| {
        let hex = fs::read_to_string(Fixtures::of("v1", name).folder().join(format!("{name}.hex")));
        (Part::File(name), unsealed(from_hex(&hex.expect("a frozen file")).expect("digits")))
    };
    let others = [alone(fence::FILE), alone(inventory::FILE), (Part::File(owed::FILE), owes.finish())].into();
    let mut parts =
        Parts::from([(Part::File(identity::FILE), unsealed(file)), alone(rounds::FILE), (Part::Note, note)]);
    for (number, (_, kind, payload)) in log.records.iter().enumerate() {
        parts.insert(Part::Record(number), [&[*kind], &payload[..]].concat());
    }
    Frozen { id, snapshots: image, parts, others, records: log.records.len() }
}

/// Does to the parts what the bytes say: five for each deed, and then those that it writes.
fn changed(frozen: &Frozen, mut data: &[u8]) -> Parts {
    let mut parts = frozen.parts.clone();
    while let Some((&[which, what, low, high, count], rest)) = data.split_first_chunk() {
        let written;
        (written, data) = rest.split_at(rest.len().min(count.into()));
        let part = match usize::from(which).checked_sub(128) {
            // Two more than there are, so that the log can go on.
            Some(record) => Part::Record(record % (frozen.records + 2)),
            None => FILES.get(usize::from(which) % (FILES.len() + 1)).map_or(Part::Note, |name| Part::File(name)),
        };
        let bytes = parts.entry(part).or_insert_with(|| frozen.others.get(&part).cloned().unwrap_or_default());
        let at = usize::from(u16::from_le_bytes([low, high])) % (bytes.len() + 1);
        let upto = |count: usize| at..bytes.len().min(at + count);
        match what % 5 {
            0 => drop(bytes.splice(upto(written.len()), written.iter().copied())),
            1 => drop(bytes.splice(at..at, written.iter().copied())),
            2 => drop(bytes.splice(at.., written.iter().copied())),
            // The largest number, which coverage does not lead to.
            3 => drop(bytes.splice(upto(8), u64::MAX.to_le_bytes())),
            _ => drop(parts.remove(&part)),
        }
    }
    parts
}

/// The replica that starts from these parts, and its disk. None if it refuses, or no log can hold them.
fn start(frozen: &Frozen, parts: &Parts) -> Option<(Engine<MemDisk>, Arc<MemDisk>)> {
    let disk = MemDisk::of(frozen.snapshots.clone());
    let mut records = Vec::new();
    for (part, bytes) in parts {
        match part {
            Part::File(name) => disk.replace(name, &sealed::seal(bytes.clone())).expect("the disk is fine"),
            Part::Record(_) => records.extend(bytes.split_first().map(|(kind, payload)| (*kind, payload.to_vec()))),
            Part::Note => {}
        }
    }
    if let Some(note) = parts.get(&Part::Note) {
        let mut log = open_with(&disk, frozen.id, SEGMENTS).expect("a new log");
        let records = common::records(&Batch { records, note: Vec::new() });
        let (batch, _) = log.wal.prepare(records, Bytes::copy_from_slice(note)).ok()?;
        log.writer.commit(&batch).expect("the disk is fine");
    }
    let identity = Identity::start(&*disk, [7; 16]).ok()?;
    let options = EngineOptions { wal: SEGMENTS, block_bytes: 8 << 10, ..EngineOptions::default() };
    let engine = Engine::start(Arc::clone(&disk), &identity, options, Moment::default()).ok()?;
    Some((engine, disk))
}

/// Some seconds in which nobody answers: what was read is used only now, and written again.
fn live((mut engine, disk): (Engine<MemDisk>, Arc<MemDisk>)) {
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
