//! Tests of the division of the disk, among them a model of a large state at its quota.

use super::*;
use crate::space::Written;

const STORAGE: Storage = Storage {
    active_segment: (5, 0),
    full_segments: 4,
    has_uncovered_segment: true,
    queued_bytes: 0,
    agreed: Height::ZERO,
    snapshot_bytes: 0,
    run_bytes: 0,
    last_attempt: (Height::ZERO, 0),
    phase: Phase::Idle,
    is_exhausted: false,
};

#[test]
fn runs_leave_the_space_for_a_whole_snapshot() {
    let storage = Storage { snapshot_bytes: 30 << 20, full_segments: 15, run_bytes: 15 << 20, ..STORAGE };
    let disk_free_bytes = (RESERVE_SEGMENTS + 30) << 20;
    let resources = Resources { disk_free_bytes, active_segment: 5, ..Default::default() };
    assert_eq!(DiskBudget::new(1 << 20, 0).assess(Moment::default(), &resources, &storage).writable_bytes, 0);
}

#[test]
fn disk_is_not_low_while_its_snapshot_is_still_to_start() {
    let storage = STORAGE;
    let resources = Resources { disk_free_bytes: RESERVE_SEGMENTS << 20, active_segment: 5, ..Default::default() };
    let mut budget = DiskBudget::new(1 << 20, 0);
    let levels =
        [0, 2 * WAIT_IDLE, WAIT_MAX].map(|at| budget.assess(Moment::from_micros(at), &resources, &storage).level);
    assert_eq!(levels, [DiskLevel::Normal, DiskLevel::Normal, DiskLevel::Low]);
}

const MIB: u64 = 1 << 20;
const SEGMENT: u64 = 64 * MIB;
const STATE: u64 = 20_000 * MIB;
const TICKS_PER_SECOND: u64 = 4;

/// A replica whose clients overwrite a state on the disk. Each byte of theirs takes one in the log and one in the runs.
#[derive(Default)]
struct Model {
    /// The bytes that a snapshot writes in a tick, and that a sweep removes.
    snapshot_rate: u64,
    /// The ticks for which a snapshot waits for a peer.
    agreement_ticks: u64,
    /// Whether every second snapshot reuses all chunks. The others always change all.
    alternates: bool,
    phase: Phase,
    ticks_unagreed: u64,
    /// The number of snapshots that were started, and of those that were agreed.
    started: u64,
    agreed: u64,
    /// The bytes of chunks beside those of the newest agreed snapshot.
    other_chunks: u64,
    log: u64,
    runs: u64,
    /// The log and the runs below the snapshot that was started last.
    covered: u64,
}

impl Model {
    fn storage(&self) -> Storage {
        Storage {
            active_segment: (0, SEGMENT - self.log % SEGMENT),
            full_segments: self.log / SEGMENT,
            agreed: Height::new(self.agreed),
            snapshot_bytes: STATE,
            run_bytes: self.runs,
            last_attempt: (Height::new(self.started), STATE),
            phase: self.phase,
            ..STORAGE
        }
    }

    fn used_bytes(&self) -> u64 {
        STATE + self.other_chunks + (self.log / SEGMENT + 1) * SEGMENT + self.runs
    }

    fn advance(&mut self, wants_snapshot: bool) {
        match self.phase {
            Phase::Idle | Phase::Sweeping if wants_snapshot => {
                self.started += 1;
                self.covered = self.runs;
                self.phase = Phase::Writing(Written::default());
            }
            Phase::Idle => {}
            Phase::Writing(Written { listed_bytes: STATE, .. }) => {
                self.runs -= self.covered;
                self.ticks_unagreed = 0;
                self.phase = Phase::Unagreed;
            }
            Phase::Writing(Written { listed_bytes, new_bytes }) => {
                let step = self.snapshot_rate.min(STATE - listed_bytes);
                let added = if self.alternates && self.started.is_multiple_of(2) { 0 } else { step };
                self.other_chunks += added;
                self.phase =
                    Phase::Writing(Written { listed_bytes: listed_bytes + step, new_bytes: new_bytes + added });
            }
            Phase::Unagreed if self.ticks_unagreed < self.agreement_ticks => self.ticks_unagreed += 1,
            Phase::Unagreed => {
                self.agreed = self.started;
                self.log -= self.covered;
                self.phase = Phase::Sweeping;
            }
            Phase::Sweeping if self.other_chunks == 0 => self.phase = Phase::Idle,
            Phase::Sweeping => self.other_chunks = self.other_chunks.saturating_sub(10 * self.snapshot_rate),
        }
    }
}

/// Runs a model at its quota for an hour. Returns the most ticks in a row without a write, and the bytes of snapshots
/// for each byte of the clients.
fn overwrite_at_quota(mut model: Model, client_rate: u64) -> (u64, u64) {
    let volume = 3 * STATE + 4 * SEGMENT;
    let mut budget = DiskBudget::new(SEGMENT, STATE);
    let mut total_written = 0;
    let mut idle_ticks = 0;
    let mut most_idle_ticks = 0;
    for tick in 0..3600 * TICKS_PER_SECOND {
        let now = Moment::from_micros(tick * 1_000_000 / TICKS_PER_SECOND);
        let disk_free_bytes = volume.checked_sub(model.used_bytes()).expect("the volume is large enough");
        let assessment = budget.assess(now, &Resources { disk_free_bytes, ..Resources::default() }, &model.storage());
        assert_eq!((assessment.level, assessment.is_full), (DiskLevel::Normal, false), "at {tick}");

        let written = client_rate.min(assessment.writable_bytes);
        model.log += written;
        model.runs += written;
        total_written += written;
        idle_ticks = if written == 0 { idle_ticks + 1 } else { 0 };
        most_idle_ticks = most_idle_ticks.max(idle_ticks);
        model.advance(assessment.wants_snapshot);
    }
    (most_idle_ticks, model.started * STATE / total_written)
}

#[test]
fn large_state_at_its_quota_slows_its_writers_but_never_stops_them() {
    for snapshot_mib in [20, 60, 250] {
        for client_mib in [2, 5, 25] {
            for (agreement_ticks, alternates) in [(0, false), (4 * TICKS_PER_SECOND, false), (TICKS_PER_SECOND, true)] {
                let model =
                    Model { snapshot_rate: snapshot_mib * MIB, agreement_ticks, alternates, ..Model::default() };
                let (idle_ticks, amplification) = overwrite_at_quota(model, client_mib * MIB);
                let case = (snapshot_mib, client_mib, agreement_ticks);
                assert!(idle_ticks <= 8 * TICKS_PER_SECOND, "{case:?}: {idle_ticks}");
                assert!(amplification <= 5, "{case:?}: {amplification}");
            }
        }
    }
}
