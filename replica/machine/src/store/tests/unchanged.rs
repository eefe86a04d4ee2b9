//! Compares a state that has layers, and skips its unchanged chunks, with one that is only in memory.

use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, FeatureLevel};
use proptest::prelude::*;

use super::*;
use crate::executor::{Executor, SpillOptions, WarmUp};
use crate::key_value::KeyValue;
use crate::snapshot::{ChunkSizes, Restoring};
use crate::testing::{Log, feed, genesis};

/// Two replicas of a key-value service.
struct Pair {
    resident: Log,
    spilled: Executor,
    memory: Memory,
    volume: Arc<Volume>,
    sizes: ChunkSizes,
    warm_up: Option<Box<WarmUp>>,
}

impl Pair {
    fn new(sizes: ChunkSizes, volume_sizes: VolumeSizes) -> Self {
        let executor = || Executor::new(&genesis(8, 1000)).unwrap();
        let memory = Memory::default();
        let volume = Volume::new(Box::new(memory.clone()), volume_sizes, 0);
        let mut spilled = executor();
        spilled.seal(&volume);
        Pair {
            resident: Log { executor: executor(), blocks: Vec::new() },
            spilled,
            memory,
            volume,
            sizes,
            warm_up: None,
        }
    }

    fn apply(&mut self, commands: &[Command]) {
        let expected = self.resident.block(commands);
        assert_eq!(feed(&mut self.spilled, self.resident.blocks.last().unwrap()), expected);
    }

    fn raise_level(&mut self) {
        self.apply(&[Command::SetFeatureLevel { level: FeatureLevel::STABLE_CHUNKS }]);
    }

    /// Puts values of this size, or deletes the rows.
    fn write(&mut self, rows: impl Iterator<Item = usize>, value_bytes: Option<usize>) {
        let request = |row| {
            let key = format!("row/{row:06}").into();
            match value_bytes {
                Some(bytes) => KvRequest::Put { key, value: vec![7; bytes].into() },
                None => KvRequest::Delete { key },
            }
        };
        let commands = Vec::from_iter(rows.map(|row| Command::Plain { body: request(row).encode() }));
        commands.chunks(500).for_each(|block| self.apply(block));
    }

    /// Performs some steps of a warm-up. The state is mirrored once it has ended.
    fn warm_up(&mut self, steps: usize) {
        let mut running = self.warm_up.take().filter(|warm_up| self.spilled.awaits_warm_up(warm_up));
        for _ in 0..steps {
            let mut warm_up = match running.take() {
                None if self.spilled.is_mirrored() => return,
                None => self.spilled.start_warm_up(&self.volume),
                Some(warm_up) if warm_up.has_all_entries() => return self.spilled.finish_warm_up(*warm_up),
                Some(mut warm_up) => {
                    self.spilled.update_warm_up(&mut warm_up);
                    warm_up
                }
            };
            warm_up.step();
            running = Some(warm_up);
        }
        self.warm_up = running;
    }

    /// Gives a mirrored state new layers, which have no base.
    fn restart_mirror(&mut self) {
        if self.spilled.is_mirrored() {
            self.spilled.stop_journal();
            self.spilled.start_mirror(&self.volume);
        }
    }

    fn flush(&mut self) {
        if self.spilled.is_mirrored() {
            self.spilled.seal_mirror();
        } else {
            self.spilled.seal(&self.volume);
        }
        for level in 0..COMPACTION_LEVELS {
            while let Some(compaction) = self.spilled.compaction(level) {
                self.spilled.replace_layers(&complete(compaction), &mut Retired::default());
            }
        }
        self.memory.remove_released(&self.volume);
    }

    fn restoring(&self) -> Restoring {
        Restoring::with_machine(&genesis(8, 1000), Arc::new(KeyValue), self.sizes)
    }

    fn restart(&mut self) {
        self.flush();
        let Some(layers) = self.spilled.share_layers() else { return };
        let mut checkpoint = Writer::default();
        layers.write_checkpoint(self.sizes, &mut checkpoint).unwrap();
        let reader = Reader::new(checkpoint.finish().into());
        self.spilled = Executor::open_checkpoint(self.restoring(), reader, &self.volume).unwrap();
    }

    /// Replaces the state that has layers with a snapshot of the other one. Returns the chunks that it has read.
    fn install(&mut self, fits_in_memory: bool, may_skip: impl Fn(Digest) -> bool) -> usize {
        let resident_bytes = if fits_in_memory { u64::MAX } else { 0 };
        let options = SpillOptions { resident_bytes, mirror_bytes: 0, ..SpillOptions::within(None) };
        let mut restoring = self.restoring().spilling(&self.volume, &options, 1);
        if let Some(base) = self.spilled.known_base() {
            restoring = restoring.knowing(base);
        }
        let mut reads = 0;
        for chunk in self.resident.executor.freeze().chunks(self.sizes) {
            let digest = Digest::of(&chunk);
            if may_skip(digest) && restoring.skip_known(digest, chunk.len() as u32) {
                continue;
            }
            self.store_chunk(&chunk);
            restoring.chunk(chunk).unwrap();
            reads += 1;
        }
        self.spilled = restoring.finish().unwrap();
        self.memory.remove_released(&self.volume);
        assert!(self.spilled.has_complete_layers() && self.spilled.is_mirrored() == fits_in_memory);
        assert_eq!(self.spilled.stats(), self.resident.executor.stats());
        reads
    }

    fn store_chunk(&self, chunk: &[u8]) {
        self.memory.files.lock().unwrap().insert(FileId::Chunk(Digest::of(chunk)), chunk.to_vec());
    }

    fn bytes_of(&self, selected: impl Fn(&FileId) -> bool) -> usize {
        let files = self.memory.files.lock().unwrap();
        files.iter().filter(|(file, _)| selected(file)).map(|(_, contents)| contents.len()).sum()
    }

    /// Takes a snapshot that skips the unchanged chunks which it `has`. Returns the bytes that it read and wrote.
    fn snapshot(&mut self, has: impl Fn(Digest) -> bool) -> usize {
        let files_before = self.volume.files_in_use();
        let read_before = self.memory.read_bytes.load(Relaxed);
        let mut chunks = self.spilled.freeze().chunks(self.sizes);
        let mut rebase = chunks.rebase().unwrap();
        let mut digests = Vec::new();
        loop {
            while let Some(kept) = chunks.skip_unchanged(&has, |_| true) {
                rebase.keep(&kept);
                digests.push(kept.digest());
            }
            let Some(chunk) = chunks.next() else { break };
            self.store_chunk(&chunk);
            rebase.add(Digest::of(&chunk), &chunk);
            digests.push(Digest::of(&chunk));
        }
        drop(chunks);
        for base in rebase.finish() {
            self.spilled.replace_layers(&base, &mut Retired::default());
        }
        self.memory.remove_released(&self.volume);
        let read = self.memory.read_bytes.load(Relaxed) - read_before;
        let written = self.bytes_of(|file| self.volume.is_in_use(*file) && files_before.binary_search(file).is_err());

        let expected = self.resident.executor.freeze().chunks(self.sizes).map(|chunk| Digest::of(&chunk));
        assert_eq!(digests, Vec::from_iter(expected));
        read + written
    }

    fn compare(&self) {
        let [actual, expected] = [self.spilled.store(), self.resident.executor.store()];
        assert!(actual.iter().eq(expected.iter()));
        assert!(actual.range_back(&[], None).eq(expected.range_back(&[], None)));
        assert!(expected.iter().all(|(key, value)| actual.get(&key) == Some(value)));
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// The first row, the number of rows, the distance between them, and the size of the values or `None` to delete.
    Write(usize, usize, usize, Option<usize>),
    Seal,
    Flush,
    Restart,
    /// Whether the state fits in memory. It reads the chunks whose digests start with less than this byte.
    Install(bool, u8),
    RaiseLevel,
    WarmUp(usize),
    RestartMirror,
    /// It lacks the chunks whose digests start with less than this byte.
    Snapshot(u8),
}

fn step() -> impl Strategy<Value = Step> {
    let count = prop_oneof![3 => 1..4_usize, 1 => 1..150_usize];
    let stride = prop::sample::select(&[1, 1, 2, 37][..]);
    // The larger values end chunks by not fitting in, and the largest exceeds a whole chunk.
    let value = prop::option::weighted(0.6, prop::sample::select(&[0, 5, 30, 200, 700][..]));
    let write = (0..500_usize, count, stride, value);
    prop_oneof![
        10 => write.prop_map(|(first, count, stride, value)| Step::Write(first, count, stride, value)),
        1 => Just(Step::Seal),
        4 => Just(Step::Flush),
        1 => Just(Step::Restart),
        4 => (prop::bool::weighted(0.25), prop::sample::select(&[0, 0, 64][..]))
            .prop_map(|(fits_in_memory, unsettled)| Step::Install(fits_in_memory, unsettled)),
        1 => Just(Step::RaiseLevel),
        4 => prop::sample::select(&[1, 2, 1000][..]).prop_map(Step::WarmUp),
        1 => Just(Step::RestartMirror),
        6 => prop::sample::select(&[0, 0, 0, 64][..]).prop_map(Step::Snapshot),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn skipping_changes_no_snapshot(steps in prop::collection::vec(step(), 0..80)) {
        let volume_sizes = VolumeSizes { page: 96, part: 200, pack: 500, cache: 0, gap: 2 };
        let mut pair = Pair::new(ChunkSizes { cut: 200, max: 500 }, volume_sizes);
        pair.write((50..450).step_by(2), Some(10));
        for step in steps {
            match step {
                Step::Write(first, count, stride, value) => pair.write((first..first + count).step_by(stride), value),
                Step::Seal => pair.spilled.seal(&pair.volume),
                Step::Flush => pair.flush(),
                Step::Restart => pair.restart(),
                Step::Install(fits_in_memory, unsettled) => {
                    pair.install(fits_in_memory, |chunk| chunk.as_bytes()[0] >= unsettled);
                    pair.compare();
                }
                Step::RaiseLevel => pair.raise_level(),
                Step::WarmUp(steps) => pair.warm_up(steps),
                Step::RestartMirror => pair.restart_mirror(),
                Step::Snapshot(lacking) => {
                    pair.snapshot(|chunk| chunk.as_bytes()[0] >= lacking);
                    pair.compare();
                }
            }
        }
        pair.restart();
        pair.compare();
    }
}

/// Returns a state with this many rows in its base, and the size of that. A chunk has about 80 rows.
fn with_base(rows: usize) -> (Pair, usize) {
    let volume_sizes = VolumeSizes { page: 512, part: 2048, pack: 4096, cache: 0, gap: 8 };
    let mut pair = Pair::new(ChunkSizes { cut: 2048, max: 8704 }, volume_sizes);
    pair.raise_level();
    pair.write((0..2 * rows).step_by(2), Some(24));
    pair.flush();
    pair.snapshot(|_| true);
    let base_bytes = pair.bytes_of(|file| matches!(file, FileId::Chunk(_)));
    (pair, base_bytes)
}

#[test]
fn snapshot_after_a_change_of_adjacent_keys_reads_and_writes_little() {
    const ROWS: usize = 100_000;
    let (mut pair, base_bytes) = with_base(ROWS);
    // Each change covers 0.1 % of the keys. The even ones exist.
    let changes = [(0, None), (ROWS / 2 + 1, Some(24)), (ROWS, Some(3)), (2 * ROWS - 200, None), (2 * ROWS, Some(24))];
    for (first, value_bytes) in changes {
        pair.write((first..).step_by(2).take(ROWS / 1000), value_bytes);
        pair.restart();
        let cost = pair.snapshot(|_| true);
        assert!(cost <= base_bytes / 50, "{first}, {value_bytes:?}: {cost} of {base_bytes}");
    }
    pair.compare();
}

#[test]
fn install_reads_only_the_chunks_that_differ_from_the_base_and_their_neighbours() {
    const ROWS: usize = 20_000;
    let (mut pair, _) = with_base(ROWS);
    for (first, value_bytes) in [(0, None), (ROWS + 1, Some(24)), (2 * ROWS - 40, None), (2 * ROWS, Some(24))] {
        pair.write((first..).step_by(2).take(20), value_bytes);
        let reads = pair.install(false, |_| true);
        assert!(reads <= 8, "{first}, {value_bytes:?}: {reads} of about 250 chunks");
    }
    pair.compare();
}

#[test]
fn mirrored_state_skips_its_unchanged_chunks_too() {
    const ROWS: usize = 20_000;
    let (mut pair, base_bytes) = with_base(ROWS);
    pair.warm_up(usize::MAX);
    assert!(pair.spilled.is_mirrored());
    pair.write((ROWS..).step_by(2).take(ROWS / 1000), Some(3));
    let cost = pair.snapshot(|_| true);
    assert!(cost <= base_bytes / 20, "{cost} of {base_bytes}");
}

#[test]
fn packs_of_earlier_snapshots_do_not_accumulate() {
    let (mut pair, _) = with_base(4000);
    let pack_bytes = |pair: &Pair| pair.bytes_of(|file| matches!(file, FileId::Pack(_)));
    let at_first = pack_bytes(&pair);
    for round in 0..100 {
        let first = round * 2654 % 8000;
        pair.write((first..first + 600).step_by(2), Some(24));
        pair.flush();
        pair.snapshot(|_| true);
        assert!(pack_bytes(&pair) <= 3 * at_first, "round {round}: {} and {at_first}", pack_bytes(&pair));
    }
}
