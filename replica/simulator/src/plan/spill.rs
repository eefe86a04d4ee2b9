//! The memory of the replicas' states.

use lockstep_machine::{SpillOptions, VolumeSizes};

use super::Plan;
use crate::random::Random;

impl Plan {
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
