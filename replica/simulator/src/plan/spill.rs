//! The memory of the replicas' states, and the format of their snapshots.

use lockstep_machine::{ChunkSizes, SpillOptions, VolumeSizes};

use super::{Plan, Scenario};
use crate::random::Random;

/// Separates this generator from the others of a seed.
const SALT: u64 = 0x7368_6565;

impl Plan {
    /// Lets half of the key-value services that spill move to the newest format of snapshots during the faults. They
    /// get enough keys, and small enough chunks, for a manifest with sheets.
    pub fn with_format_change(mut self, seed: u64) -> Self {
        let mut random = Random::new(seed ^ SALT);
        let is_plain = matches!(self.scenario, Scenario::Chaos | Scenario::Short) && self.machine.is_none();
        if is_plain && self.spills && random.percent(50) {
            self.format_change = Some(random.between(0, self.chaos / 2));
            self.chunks = ChunkSizes { cut: 50, max: 150 };
            self.clients.keys = random.pick(&[16, 48]);
        }
        self
    }

    /// Returns the options of a process that starts. If states spill in this run, each process has tiny sizes of its
    /// own, and some keep their state in memory. All must still agree on every digest and every snapshot.
    pub(crate) fn draw_spill(&self, random: &mut Random) -> SpillOptions {
        if !self.spills || random.percent(15) {
            return SpillOptions::within(None);
        }
        SpillOptions {
            resident_bytes: random.pick(&[0, 500, 4000, u64::MAX]),
            mirror_bytes: random.pick(&[0, 300, 2000]),
            recent_bytes: random.pick(&[200, 1000, 4000]),
            sizes: VolumeSizes {
                page: random.pick(&[1, 64, 512]),
                part: random.pick(&[64, 256, 4096]),
                pack: random.pick(&[512, 4096, 65_536]),
                cache: random.pick(&[0, 2000, 100_000]),
                gap: 1,
            },
            memory_bytes: None,
        }
    }
}
