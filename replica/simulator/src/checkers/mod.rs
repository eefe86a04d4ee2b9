//! The safety checkers. They observe replicas from outside: through their messages, their disks and their replies.
//!
//! The checkers do not rely on the code under test to judge itself. They decode log records from the synced layer of a
//! disk, count quorums themselves, and execute every request again on a model of the key-value machine.
//!
//! | Module | Checks |
//! |---|---|
//! | this one | messages, applied blocks and the progress that replicas report |
//! | `books` | the provider's effects against the machine's answers, in runs with applications |
//! | `disks` | the contents of logs and snapshots |
//! | `clients`, `model` | request outcomes and linearizability |
//! | `divergence` | execution digests, and replicas with a corrupted state |
//! | `etcd` | receipts, keys, leases and watches, in runs with the etcd machine |
//! | `machine`, `machine_model` | code, timers, events and idempotency keys, in runs with the machine workload |
//! | `membership` | the committed configuration |
//! | `outbox` | the messages that replicas show, in runs with applications |
//! | `quorums` | the quorum behind each new view, commit and read |
//! | `signed` | the ballots and the blocks of the Byzantine model |
//! | `table_model` | the results of operations on a table, for both fault models |

mod books;
mod clients;
mod disks;
mod divergence;
pub mod etcd;
mod machine;
mod machine_model;
mod membership;
mod model;
mod outbox;
mod quorums;
pub(crate) mod signed;
mod table_model;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use lockstep_consensus::{Message, RoleName};
use lockstep_engine::AppliedBlock;
use lockstep_engine::{PeerMessage, Progress};
use lockstep_types::{Block, BlockRef, Change, Digest, Height, LogTime, SessionId, Slot, View};
use lockstep_wal::WalId;

use crate::Micros;
use crate::counters::{Counters, Kind};
use crate::disk::{Contents, SimDisk};
use crate::machine::Program;
pub(crate) use books::{Books, Permit};
use clients::{Execution, Sequence};
use disks::Decoded;
pub use disks::{DurableLog, Obligation};
use etcd::EtcdChecker;
pub(crate) use machine::MachineChecker;
use model::Model;
use quorums::QuorumEvidence;
pub(crate) use table_model::TableModel;

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the property.
    pub property: &'static str,
    /// A description of what was observed.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

/// Returns a [`Violation`] of the given property from the enclosing function unless the condition holds.
macro_rules! require {
    ($condition:expr, $property:expr, $($detail:tt)+) => {
        if !$condition {
            return Err($crate::checkers::Violation { property: $property, detail: format!($($detail)+) });
        }
    };
}
pub(crate) use require;

/// The history of a run, as far as the checkers need it.
pub struct Checkers {
    /// The log identity of each replica.
    ids: Vec<WalId>,
    /// The blocks that any replica has applied. The block at height h is at index h − 1.
    log: Vec<AppliedEntry>,
    /// The commit pointers that replicas have sent for heights above `log`.
    commit_pointers: BTreeMap<Height, BlockRef>,
    /// Every block seen in a message, by hash, with its parent's hash and its log time.
    blocks: BTreeMap<Digest, (BlockRef, Digest, LogTime)>,
    /// The hash of the block that each view proposed at each height.
    proposed: BTreeMap<(View, Height), Digest>,
    /// The replica and the process number of each view's leader.
    leaders: BTreeMap<View, (usize, u64)>,
    /// The proposed membership changes, by the height and view of their blocks.
    changes: BTreeMap<(Height, View), Change>,
    replicas: Vec<ReplicaHistory>,
    evidence: QuorumEvidence,
    /// For each replica, the disk contents at the last replay and the result of that replay.
    replayed: Vec<Option<(Contents, DurableLog)>>,
    decoded: Decoded,

    /// The body of each request that a client has sent.
    sent: BTreeMap<Sequence, Bytes>,
    /// The sequence number of each request whose body is unique.
    by_body: BTreeMap<Bytes, Sequence>,
    /// The bodies of the requests that clients saw rejected.
    rejected: BTreeSet<Bytes>,
    executed: BTreeMap<Sequence, Execution>,
    cancelled: BTreeSet<Sequence>,
    /// The nonce that opened each session.
    opened: BTreeMap<SessionId, [u8; 16]>,
    model: Model,
    /// The highest model position that any client has observed.
    floor: u64,
    /// The checks of the machine workload, if the run has it.
    pub(crate) machine: Option<MachineChecker>,
    /// The program that decides which requests fail, in a Byzantine run with code.
    pub(crate) judge: Option<Program>,
    /// The checks of the etcd machine, if the service runs it.
    pub(crate) etcd: Option<EtcdChecker>,
}

/// A block that at least one replica has applied.
struct AppliedEntry {
    block: BlockRef,
    /// The correct execution digest. It is `None` while only tainted replicas have applied the block.
    digest: Option<Digest>,
    /// The digests that tainted replicas computed before the correct one was known.
    tainted_digests: Vec<(usize, Digest)>,
    executed: Vec<(SessionId, u64)>,
}

/// What the checkers have observed of one replica.
#[derive(Clone, Debug, Default)]
struct ReplicaHistory {
    /// The last block in its log, if its disk was lost or rolled back.
    lost: Option<BlockRef>,
    /// The last block in its log before the log was corrupted. Cleared when the log has recovered.
    corrupt_log: Option<BlockRef>,
    /// The names of the corrupted snapshot chunks. A name is cleared when its chunk is repaired or removed.
    corrupt_chunks: BTreeSet<String>,
    /// The contents of the disk when those chunks were last checked.
    chunks_checked_in: Option<Contents>,
    /// The files that are allowed to be damaged.
    damaged_files: BTreeSet<String>,
    /// The blocks of each damaged segment that has an index, with their parents. A start may trust the index.
    indexed_blocks: BTreeMap<String, Vec<(BlockRef, Digest)>>,
    /// Whether its log has ever been corrupted.
    was_damaged: bool,
    /// The segments and manifests that existed when its log was corrupted, until they are removed.
    suspect_log_files: BTreeSet<String>,
    /// Whether the simulator has requested a bit flip in its state and the replica has not yet reported the repair.
    tainted: bool,
    /// Whether it has ever been tainted.
    ever_tainted: bool,
    /// The height of the log when it reported its state as repaired.
    repaired_at: Height,
    /// The first height at which its digest was wrong.
    flipped: Option<Height>,
    /// The applied height, commit height and view of the current process.
    applied: Height,
    committed: Height,
    view: View,
    /// The highest view of any vote, proposal or acknowledged block that any of its processes has sent.
    sent_view: View,
    /// The highest view for which it has sent a Timeout vote.
    voted_view: View,
    /// The highest block of each view that it has acknowledged.
    acknowledged: BTreeMap<View, (Height, Digest)>,
    /// The last hash acknowledged at each height.
    at_height: BTreeMap<Height, Digest>,
}

impl ReplicaHistory {
    /// Returns whether its disk may have been rolled back to a time when its state was tainted.
    fn may_be_tainted_copy(&self) -> bool {
        self.lost.is_some() && self.ever_tainted
    }
}

impl Checkers {
    /// Creates checkers for replicas with the given log identities.
    pub(crate) fn new(ids: Vec<WalId>, machine: Option<MachineChecker>, etcd: Option<EtcdChecker>) -> Self {
        let count = ids.len();
        Checkers {
            ids,
            log: Vec::new(),
            commit_pointers: BTreeMap::new(),
            blocks: BTreeMap::new(),
            proposed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            changes: BTreeMap::new(),
            replicas: vec![ReplicaHistory::default(); count],
            evidence: QuorumEvidence::default(),
            replayed: vec![None; count],
            decoded: Decoded::new(),
            sent: BTreeMap::new(),
            by_body: BTreeMap::new(),
            rejected: BTreeSet::new(),
            executed: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            opened: BTreeMap::new(),
            model: Model::default(),
            floor: 0,
            machine,
            judge: None,
            etcd,
        }
    }

    /// Registers a new replica with an empty disk.
    pub fn on_join(&mut self, id: WalId) {
        self.ids.push(id);
        self.replicas.push(ReplicaHistory::default());
        self.replayed.push(None);
    }

    /// Records that a replica's disk is about to be lost or rolled back. The disk still counts as holding its blocks,
    /// because no replica accepts messages from this identity again.
    pub fn on_disk_lost(&mut self, replica: usize, disk: &SimDisk, counters: &mut Counters) -> Result<(), Violation> {
        let ReplicaHistory { lost, corrupt_log, .. } = self.replicas[replica];
        let last = match lost.or(corrupt_log) {
            Some(last) => last,
            None => self.replay(replica, disk.synced_copy(), counters)?.head(),
        };
        self.replicas[replica].lost = Some(last);
        Ok(())
    }

    /// Checks a replica that counts toward quorums again after its files were copied. Its `disk` must hold the block
    /// that was `committed` when they were restored. From now on it is bound only by what it sends.
    pub fn on_copy_trusted(
        &mut self,
        replica: usize,
        committed: Option<BlockRef>,
        disk: SimDisk,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let history = &mut self.replicas[replica];
        if history.lost.take().is_none() {
            return Ok(());
        }
        history.acknowledged.clear();
        history.voted_view = View::ZERO;
        history.sent_view = View::ZERO;
        let durable = self.replay(replica, disk, counters)?;
        let holds_committed = committed.is_none_or(|block| durable.blocks.contains(&block));
        require!(
            holds_committed,
            "a restored replica votes only with all committed blocks",
            "{} votes again with a log that ends at {}, but {committed:?} was committed",
            slot(replica),
            durable.head()
        );
        Ok(())
    }

    /// Checks a message that a replica sends. Returns what must be durable on the sender's disk by now, if anything.
    pub fn on_send(
        &mut self,
        replica: usize,
        boot: u64,
        message: &PeerMessage,
        counters: &mut Counters,
    ) -> Result<Option<Obligation>, Violation> {
        let PeerMessage::Consensus(message) = message else { return Ok(None) };
        // Receivers must ignore a rolled-back replica. That is checked on delivery.
        if self.replicas[replica].lost.is_some() {
            return Ok(None);
        }
        let me = slot(replica);
        match message {
            Message::Propose { view, block, committed } => {
                require!(view.leader == me, "one leader per view", "{me} proposes {block} in view {view}");
                let is_first_proposal = !self.leaders.contains_key(view);
                // Only one process may lead a view, so a restart ends the leadership.
                let (leader, leader_boot) = *self.leaders.entry(*view).or_insert((replica, boot));
                require!(
                    leader == replica && leader_boot == boot,
                    "one leader per view",
                    "{me} proposes {block} in view {view} after a restart; its process {leader_boot} led that view"
                );
                self.record_block(block)?;
                let first_hash = *self.proposed.entry((*view, block.height())).or_insert(block.hash());
                require!(first_hash == block.hash(), "one chain per view", "two blocks at {block}");
                self.check_commit_pointer(replica, *committed)?;
                self.record_view(replica, *view);
                if !is_first_proposal {
                    return Ok(None);
                }
                counters.add(Kind::ViewChange);
                Ok(Some(Obligation::Lead(*view)))
            }
            Message::Heartbeat { committed, .. } | Message::PreCheckReply { committed, .. } => {
                self.check_commit_pointer(replica, *committed)?;
                Ok(None)
            }
            Message::Fetched { blocks, committed, .. } => {
                match blocks {
                    Ok(blocks) => {
                        counters.add(Kind::Fetched);
                        for block in blocks {
                            self.record_block(block)?;
                        }
                    }
                    Err(lockstep_consensus::FetchRefusal::Diverged) => counters.add(Kind::Diverged),
                    Err(lockstep_consensus::FetchRefusal::Compacted { snapshot }) => {
                        counters.add(Kind::SnapshotOffered);
                        self.check_commit_pointer(replica, snapshot.block)?;
                    }
                    Err(lockstep_consensus::FetchRefusal::Nothing) => {}
                }
                self.check_commit_pointer(replica, *committed)?;
                Ok(None)
            }
            Message::Ack { view, height, hash, applied, digest } => {
                let history = &self.replicas[replica];
                // A replica may have queued this message with a wrong digest before it rebuilt its state.
                let predates_repair = history.ever_tainted && *applied <= history.repaired_at;
                let may_be_wrong = history.tainted || predates_repair;
                require!(
                    may_be_wrong || self.agrees(replica, *applied, *digest),
                    "equal digest at equal height",
                    "{me} acknowledges digest {digest} at {applied}"
                );
                let history = &mut self.replicas[replica];
                require!(
                    *view >= history.voted_view,
                    "no acknowledgement after a view change vote",
                    "{me} acknowledges {height} in view {view} after its Timeout for {}",
                    history.voted_view
                );
                let previous_hash = history.at_height.insert(*height, *hash);
                if previous_hash.is_some_and(|previous| previous != *hash) {
                    counters.add(Kind::Replaced);
                }
                // A leader counts only blocks of its own view. The acknowledgement therefore binds the sender to the
                // block's view. The view in the message may not be on its disk yet.
                if let Some((block, _, _)) = self.blocks.get(hash) {
                    let highest = history.acknowledged.entry(block.view).or_insert((*height, *hash));
                    if *height > highest.0 {
                        *highest = (*height, *hash);
                    }
                    history.sent_view = history.sent_view.max(block.view);
                    if block.view == *view {
                        self.evidence.record_ack(me, *view, *height);
                    }
                }
                Ok(Some(Obligation::Block(*height, *hash)))
            }
            Message::Timeout { view, rank, .. } => {
                // A vote for a leaderless view is exempt, because it is never part of a certificate.
                let is_exempt = view.is_nobodys();
                for (block_view, (height, _)) in &self.replicas[replica].acknowledged {
                    let is_covered = rank.rank() >= (*block_view, *height);
                    // The leader of `view` needs to learn only what earlier views may have committed.
                    let is_of_earlier_view = block_view < view;
                    require!(
                        is_covered || !is_of_earlier_view || is_exempt,
                        "a Timeout covers every acknowledgement",
                        "{me} votes for view {view} with rank {rank} after acknowledging {height}@{block_view}"
                    );
                }
                let history = &mut self.replicas[replica];
                self.evidence.record_timeout(me, *view);
                let is_new_vote = *view > history.voted_view;
                history.voted_view = history.voted_view.max(*view);
                self.record_view(replica, *view);
                Ok(is_new_vote.then_some(Obligation::Timeout(*view, *rank)))
            }
            Message::HeartbeatReply { .. }
            | Message::PreCheck { .. }
            | Message::HandOver { .. }
            | Message::Fetch { .. } => Ok(None),
        }
    }

    fn record_view(&mut self, replica: usize, view: View) {
        let sent_view = &mut self.replicas[replica].sent_view;
        *sent_view = view.max(*sent_view);
    }

    /// Records a block and checks that its height, view and log time are consistent with its parent's.
    fn record_block(&mut self, block: &Block) -> Result<(), Violation> {
        let header = block.header();
        if let Some((parent, _, log_time)) = self.blocks.get(&header.parent) {
            require!(
                parent.height.next() == header.height && parent.view <= header.view && *log_time <= header.log_time,
                "blocks form a chain",
                "{block} at {} on top of {parent} at {log_time}",
                header.log_time
            );
        }
        self.blocks.insert(block.hash(), (block.reference(), header.parent, header.log_time));
        Ok(())
    }

    /// Checks that a block which a replica reports as committed is the only committed block at its height.
    fn check_commit_pointer(&mut self, replica: usize, committed: BlockRef) -> Result<(), Violation> {
        let Some(index) = index(committed.height) else { return Ok(()) };
        let known = match self.log.get(index) {
            Some(entry) => entry.block,
            None => *self.commit_pointers.entry(committed.height).or_insert(committed),
        };
        require!(
            known == committed,
            "one block per height",
            "{} reports {committed} ({}) as committed, but {known} ({}) was committed",
            slot(replica),
            committed.hash,
            known.hash
        );
        Ok(())
    }

    /// Checks that a replica applies blocks in order, and with the same result as every other replica. The first
    /// application of a block also executes it on the models.
    pub fn on_apply(
        &mut self,
        now: Micros,
        replica: usize,
        applied: &AppliedBlock,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let me = slot(replica);
        let AppliedBlock { block, digest, executed, answered_from_table, .. } = applied;
        let history = &mut self.replicas[replica];
        require!(
            block.height == history.applied.next(),
            "applied in order",
            "{me} applies {block} after {}",
            history.applied
        );
        history.applied = block.height;
        let tainted = history.tainted;
        self.check_commit_pointer(replica, *block)?;
        if let Some(entry) = self.log.get(block.height.get() as usize - 1) {
            require!(
                entry.executed == *executed,
                "executed at most once",
                "{me} executes different requests in {block} than the first replica that applied it"
            );
            return self.record_digest(replica, *block, *digest, counters);
        }
        require!(
            block.height.get() as usize == self.log.len() + 1,
            "applied in order",
            "{me} is the first to apply {block}, but only {} blocks have been applied",
            self.log.len()
        );
        self.commit_pointers.remove(&block.height);
        let mut entry =
            AppliedEntry { block: *block, digest: None, tainted_digests: Vec::new(), executed: executed.clone() };
        // The digest of a tainted replica may be wrong, so it cannot be the reference for the others.
        if tainted {
            entry.tainted_digests.push((replica, *digest));
        } else {
            entry.digest = Some(*digest);
        }
        self.log.push(entry);
        counters.add(Kind::Commit);
        counters.add_many(Kind::Executed, executed.len() as u64);
        counters.add_many(Kind::AnsweredFromTable, u64::from(*answered_from_table));
        let is_first_of_view = self.log.len() == 1 || self.log[self.log.len() - 2].block.view < block.view;
        if is_first_of_view {
            counters.add(Kind::NoOp);
        }
        if let Some(machine) = &mut self.machine {
            machine.on_commit(now, applied, counters)?;
        }
        for (session, number) in executed {
            self.on_execute(Sequence { session: *session, number: *number }, *block)?;
        }
        if let Some(etcd) = &mut self.etcd {
            etcd.on_commit(applied, counters)?;
        }
        Ok(())
    }

    /// Checks that the heights and the view that a replica reports after a step never go back, and that its digest is
    /// correct. The digest of a `fenced` replica is not checked, because it may have restarted with its old state.
    pub fn on_progress(&mut self, replica: usize, progress: &Progress, fenced: bool) -> Result<(), Violation> {
        let me = slot(replica);
        let Progress { role, view, head, committed, applied, digest, snapshots: _, divergences: _, scrubbing: _ } =
            progress;
        let may_be_wrong = fenced || self.replicas[replica].tainted;
        require!(
            may_be_wrong || self.agrees(replica, *applied, *digest),
            "equal digest at equal height",
            "{me} has {digest} at {applied}"
        );
        // A rolled-back replica has gone back through no fault of its own. Its peers must refuse it instead.
        if self.replicas[replica].lost.is_some() {
            return Ok(());
        }
        require!(
            applied <= committed && committed <= head,
            "applied ≤ committed ≤ head",
            "{me}: {applied} {committed} {head}"
        );
        require!(*role != RoleName::Leader || view.leader == me, "one leader per view", "{me} leads view {view}");
        if *role == RoleName::Leader {
            self.evidence.record_leadership(*view);
        }
        let history = &mut self.replicas[replica];
        require!(*applied == history.applied, "applied in order", "{me} is at {applied}, not {}", history.applied);
        require!(
            *committed >= history.committed,
            "commit height never decreases",
            "{me} has {committed} after {}",
            history.committed
        );
        require!(
            *view >= history.view && *view >= history.sent_view,
            "views never decrease",
            "{me} is in view {view} after view {}, and has sent messages for view {}",
            history.view,
            history.sent_view
        );
        history.committed = *committed;
        history.view = *view;
        Ok(())
    }

    /// Records that a replica has loaded the state at `height` and applies blocks from there.
    pub fn on_state_loaded(&mut self, replica: usize, height: Height) {
        self.replicas[replica].applied = height;
    }

    /// Records that a replica's process has ended.
    pub fn on_stop(&mut self, replica: usize) {
        let history = &mut self.replicas[replica];
        history.applied = Height::ZERO;
        history.committed = Height::ZERO;
        history.view = View::ZERO;
    }

    /// Returns the entry of a height, if any replica has applied it.
    fn applied_at(&self, height: Height) -> Option<&AppliedEntry> {
        self.log.get(index(height)?)
    }

    /// Returns the last block that any replica has applied.
    pub fn last_applied(&self) -> Option<BlockRef> {
        self.log.last().map(|entry| entry.block)
    }

    /// Returns the highest height that any replica has applied.
    pub fn height(&self) -> Height {
        Height::new(self.log.len() as u64)
    }
}

/// Returns the slot of the replica with the given index.
pub fn slot(replica: usize) -> Slot {
    Slot::new(replica as u32 + 1)
}

fn index(height: Height) -> Option<usize> {
    height.get().checked_sub(1).map(|index| index as usize)
}
