//! Checks that a replica's queues stay bounded, however long a disk hangs or a thread is busy.

use super::*;

/// The number of consensus messages per member that one poll may release, in addition to replies.
const HELD_MAX: usize = 16;
/// The number of copies of one Timeout vote that a poll may release: the original, and one for a block that arrived
/// meanwhile.
const TIMEOUTS_MAX: usize = 2;
/// The number of background jobs that may be waiting, in addition to chunk reads for peers.
const JOBS_MAX: usize = 8;
/// The number of chunks that a replica reads for its peers at a time.
const CHUNKS_MAX: usize = 8;
/// The number of pieces from peers that may wait to be stored: four chunks and four blocks.
const REPAIRS_MAX: usize = 8;

impl World {
    /// Checks the output of a poll that follows `events` input events.
    pub(super) fn check_queues(&self, replica: usize, events: usize, output: &Output) -> Result<(), Violation> {
        let me = slot(replica);
        let mut consensus_messages = 0;
        let mut timeouts: BTreeMap<(Slot, View), usize> = BTreeMap::new();
        for sent in &output.send {
            if let PeerMessage::Consensus(message) = &sent.message {
                consensus_messages += 1;
                if let Message::Timeout { view, .. } = message {
                    *timeouts.entry((sent.to, *view)).or_default() += 1;
                }
            }
        }
        // A heartbeat gets two replies: one for its receipt and one that acknowledges the durable blocks.
        let limit = 2 * events + HELD_MAX * self.config().members().count();
        require!(
            consensus_messages <= limit,
            "queues are bounded",
            "{me} sends {consensus_messages} messages after {events} events"
        );
        let repeated = timeouts.into_iter().find(|(_, count)| *count > TIMEOUTS_MAX + events);
        require!(repeated.is_none(), "queues are bounded", "{me} repeats a Timeout too often: {repeated:?}");
        require!(
            output.write.is_none() || !self.hosts[replica].writes,
            "queues are bounded",
            "{me} starts a log write while another is in progress"
        );
        let waiting = self.hosts[replica].jobs.iter().chain(&output.jobs);
        let is_repair = |job: &&Job| matches!(job, Job::ReplaceChunk { .. } | Job::StoreBlock(_));
        let repairs = waiting.clone().filter(is_repair).count();
        require!(repairs <= REPAIRS_MAX, "queues are bounded", "{me} has {repairs} repaired pieces to store");
        let jobs = waiting.count() - repairs;
        require!(jobs <= JOBS_MAX + CHUNKS_MAX, "queues are bounded", "{me} has {jobs} waiting jobs");
        Ok(())
    }
}
