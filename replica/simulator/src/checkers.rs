//! What must hold, checked from outside: by what leaves the replicas, what their disks hold and what clients are told.
//!
//! Nothing here asks the code under test whether it is right: the log is replayed from the synced layer, requests are
//! executed again by a model of the key-value machine, and reads are compared with the model's history.
//!
//! | module | what it checks |
//! |---|---|
//! | here | messages, blocks and states of replicas |
//! | `disks` | what their disks hold |
//! | `clients`, `model` | outcomes and reads |
//! | `flips` | states with a flipped bit |
//! | `members` | who belongs to the service |
//! | `quorums` | who had said what before a view began, a block was committed or a read answered |

mod clients;
mod disks;
mod flips;
mod members;
mod model;
mod quorums;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use lockstep_consensus::{Message, RoleName};
use lockstep_engine::engine::AppliedBlock;
use lockstep_engine::{PeerMessage, Progress};
use lockstep_types::{Block, BlockRef, Change, Digest, Height, LogTime, SessionId, Slot, View};
use lockstep_wal::WalId;

use crate::counters::{Counters, Kind};
use crate::disk::{Contents, SimDisk};
use clients::{Execution, Sequence};
use disks::Decoded;
pub use disks::{Durable, Promised};
use model::Model;
use quorums::Said;

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Its name.
    pub property: &'static str,
    /// What was seen.
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.detail)
    }
}

/// Fails with this property unless a condition holds.
macro_rules! require {
    ($condition:expr, $property:expr, $($detail:tt)+) => {
        if !$condition {
            return Err($crate::checkers::Violation { property: $property, detail: format!($($detail)+) });
        }
    };
}
pub(crate) use require;

/// All that the checkers remember of a run.
pub struct Checkers {
    ids: Vec<WalId>,
    /// Blocks in the order in which they were first applied anywhere: height h at index h − 1.
    log: Vec<Entry>,
    /// Commit pointers heard beyond that.
    claimed: BTreeMap<Height, BlockRef>,
    blocks: BTreeMap<Digest, (BlockRef, Digest, LogTime)>,
    proposed: BTreeMap<(View, Height), Digest>,
    leaders: BTreeMap<View, (usize, u64)>,
    /// Changes of members that were proposed, by their blocks.
    changes: BTreeMap<(Height, View), Change>,
    replicas: Vec<Memory>,
    said: Said,
    /// What each one's disk held when its log was last read, and what was read.
    replayed: Vec<Option<(Contents, Durable)>>,
    decoded: Decoded,

    sent: BTreeMap<Sequence, Bytes>,
    by_body: BTreeMap<Bytes, Sequence>,
    rejected: BTreeSet<Bytes>,
    executed: BTreeMap<Sequence, Execution>,
    cancelled: BTreeSet<Sequence>,
    opened: BTreeMap<SessionId, [u8; 16]>,
    model: Model,
    /// The highest position that a client has seen.
    floor: u64,
}

struct Entry {
    block: BlockRef,
    /// The digest of those whose state no bit flips in; none as long as only others applied it.
    digest: Option<Digest>,
    /// What others had before.
    claims: Vec<(usize, Digest)>,
    executed: Vec<(SessionId, u64)>,
}

/// What one replica showed.
#[derive(Clone, Debug, Default)]
struct Memory {
    /// Its disk is gone. This was its last block.
    lost: Option<BlockRef>,
    /// Its log rotted, and lacks some of what it held: this was the last block.
    rotten: Option<BlockRef>,
    /// This file of a snapshot rotted, and it has not got over that, when its disk held this.
    rotten_chunk: Option<(String, Option<Contents>)>,
    /// A bit of its state flips, or is about to.
    suspect: bool,
    /// One did.
    suspected: bool,
    /// The height of the log when its state was found sound again.
    sound_from: Height,
    /// In this block.
    flipped: Option<Height>,
    /// Of this process.
    applied: Height,
    committed: Height,
    view: View,
    /// The highest view in a promise that left, over all processes.
    promised: View,
    /// The highest Timeout that left.
    left: View,
    /// The highest block of each view that it acknowledged.
    acknowledged: BTreeMap<View, (Height, Digest)>,
    /// The last hash acknowledged at each height.
    at_height: BTreeMap<Height, Digest>,
}

impl Checkers {
    /// For replicas with these logs.
    pub fn new(ids: Vec<WalId>) -> Self {
        let count = ids.len();
        Checkers {
            ids,
            log: Vec::new(),
            claimed: BTreeMap::new(),
            blocks: BTreeMap::new(),
            proposed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            changes: BTreeMap::new(),
            replicas: vec![Memory::default(); count],
            said: Said::default(),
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
        }
    }

    // Replicas.

    /// Another replica, with an empty disk.
    pub fn joins(&mut self, id: WalId) {
        self.ids.push(id);
        self.replicas.push(Memory::default());
        self.replayed.push(None);
    }

    /// A replica's disk is gone for good, or was put back to what it held long ago. What it had held counts as if it still did:
    /// its identity is never heard again.
    pub fn loses(&mut self, replica: usize, disk: &SimDisk, counters: &mut Counters) -> Result<(), Violation> {
        let Memory { lost, rotten, .. } = self.replicas[replica];
        let last = match lost.or(rotten) {
            Some(last) => last,
            None => self.replay(replica, disk.synced_copy(), counters)?.head(),
        };
        self.replicas[replica].lost = Some(last);
        Ok(())
    }

    /// A message leaves a replica. Returns what its disk must hold by now.
    pub fn sends(
        &mut self,
        replica: usize,
        boot: u64,
        message: &PeerMessage,
        counters: &mut Counters,
    ) -> Result<Option<Promised>, Violation> {
        let PeerMessage::Consensus(message) = message else { return Ok(None) };
        // Nobody hears it, which is checked where it would arrive.
        if self.replicas[replica].lost.is_some() {
            return Ok(None);
        }
        let me = slot(replica);
        match message {
            Message::Propose { view, block, committed } => {
                require!(view.leader == me, "one leader per view", "{me} proposes {block} in view {view}");
                let fresh = !self.leaders.contains_key(view);
                let leader = *self.leaders.entry(*view).or_insert((replica, boot));
                require!(
                    leader == (replica, boot),
                    "one leader per view",
                    "{me} proposes {block} in view {view}, after a restart: its start {} led it",
                    leader.1
                );
                self.sees_block(block)?;
                let hash = *self.proposed.entry((*view, block.height())).or_insert(block.hash());
                require!(hash == block.hash(), "one chain per view", "two blocks at {block}");
                self.claims(replica, *committed)?;
                self.promises(replica, *view);
                if fresh {
                    counters.add(Kind::ViewChange);
                }
                Ok(fresh.then_some(Promised::Lead(*view)))
            }
            Message::Heartbeat { committed, .. } | Message::PreCheckReply { committed, .. } => {
                self.claims(replica, *committed)?;
                Ok(None)
            }
            Message::Fetched { blocks, committed, .. } => {
                match blocks {
                    Ok(blocks) => {
                        counters.add(Kind::Fetched);
                        blocks.iter().try_for_each(|block| self.sees_block(block))?;
                    }
                    Err(lockstep_consensus::FetchRefusal::Diverged) => counters.add(Kind::Diverged),
                    Err(lockstep_consensus::FetchRefusal::Forgotten { snapshot }) => {
                        counters.add(Kind::Forgotten);
                        self.claims(replica, snapshot.block)?;
                    }
                    Err(lockstep_consensus::FetchRefusal::Nothing) => {}
                }
                self.claims(replica, *committed)?;
                Ok(None)
            }
            Message::Ack { view, height, hash, applied, digest } => {
                // One whose bit flipped may have queued it before its state was built anew.
                let memory = &self.replicas[replica];
                let excused = memory.suspect || (memory.suspected && *applied <= memory.sound_from);
                require!(
                    excused || self.agrees(replica, *applied, *digest),
                    "equal digest at equal height",
                    "{me} acknowledges digest {digest} at {applied}"
                );
                let memory = &mut self.replicas[replica];
                require!(
                    *view >= memory.left,
                    "no acknowledgement after leaving",
                    "{me} acknowledges {height} in view {view} after its Timeout for {}",
                    memory.left
                );
                if memory.at_height.insert(*height, *hash).is_some_and(|before| before != *hash) {
                    counters.add(Kind::Replaced);
                }
                // Only blocks of its own view count for a leader: what is promised is the block's view, not the one that the
                // acknowledgement is said in, which nothing on the disk may show yet.
                if let Some((block, _, _)) = self.blocks.get(hash) {
                    let highest = memory.acknowledged.entry(block.view).or_insert((*height, *hash));
                    if *height > highest.0 {
                        *highest = (*height, *hash);
                    }
                    memory.promised = memory.promised.max(block.view);
                    if block.view == *view {
                        self.said.acknowledges(me, *view, *height);
                    }
                }
                Ok(Some(Promised::Block(*height, *hash)))
            }
            // For a view that nobody leads: it is in no certificate.
            Message::Timeout { view, rank, .. } => {
                for (block_view, (height, _)) in &self.replicas[replica].acknowledged {
                    require!(
                        rank.rank() >= (*block_view, *height) || block_view >= view || view.is_nobodys(),
                        "a Timeout covers every acknowledgement",
                        "{me} leaves for {view} with rank {rank}, after acknowledging {height}@{block_view}"
                    );
                }
                let memory = &mut self.replicas[replica];
                self.said.leaves(me, *view);
                let fresh = *view > memory.left;
                memory.left = memory.left.max(*view);
                self.promises(replica, *view);
                Ok(fresh.then_some(Promised::Timeout(*view, *rank)))
            }
            Message::HeartbeatReply { .. }
            | Message::PreCheck { .. }
            | Message::HandOver { .. }
            | Message::Fetch { .. } => Ok(None),
        }
    }

    fn promises(&mut self, replica: usize, view: View) {
        let promised = &mut self.replicas[replica].promised;
        *promised = view.max(*promised);
    }

    fn sees_block(&mut self, block: &Block) -> Result<(), Violation> {
        let header = block.header();
        if let Some((parent, _, log_time)) = self.blocks.get(&header.parent) {
            require!(
                parent.height.next() == header.height && parent.view <= header.view && *log_time <= header.log_time,
                "blocks chain",
                "{block} at {} on top of {parent} at {log_time}",
                header.log_time
            );
        }
        self.blocks.insert(block.hash(), (block.reference(), header.parent, header.log_time));
        Ok(())
    }

    fn claims(&mut self, replica: usize, committed: BlockRef) -> Result<(), Violation> {
        let Some(index) = index(committed.height) else { return Ok(()) };
        let known = match self.log.get(index) {
            Some(entry) => entry.block,
            None => *self.claimed.entry(committed.height).or_insert(committed),
        };
        require!(
            known == committed,
            "one block per height",
            "{} says that {committed} ({}) is committed, and {known} ({}) was",
            slot(replica),
            committed.hash,
            known.hash
        );
        Ok(())
    }

    /// A replica applied a block.
    pub fn applies(&mut self, replica: usize, block: &AppliedBlock, counters: &mut Counters) -> Result<(), Violation> {
        let me = slot(replica);
        let AppliedBlock { block, digest, executed, answered_from_table } = block;
        let memory = &mut self.replicas[replica];
        require!(
            block.height == memory.applied.next(),
            "applied in order",
            "{me} applies {block} after {}",
            memory.applied
        );
        memory.applied = block.height;
        let suspect = memory.suspect;
        self.claims(replica, *block)?;
        if let Some(entry) = self.log.get(block.height.get() as usize - 1) {
            require!(
                entry.executed == *executed,
                "executed at most once",
                "{me} executes other requests in {block} than the first replica that did"
            );
            return self.executed_with(replica, *block, *digest, counters);
        }
        require!(
            block.height.get() as usize == self.log.len() + 1,
            "applied in order",
            "{me} is the first to apply {block}, and only {} blocks were",
            self.log.len()
        );
        self.claimed.remove(&block.height);
        let (digest, claims) = if suspect { (None, vec![(replica, *digest)]) } else { (Some(*digest), Vec::new()) };
        self.log.push(Entry { block: *block, digest, claims, executed: executed.clone() });
        counters.add(Kind::Commit);
        counters.add_many(Kind::Executed, executed.len() as u64);
        counters.add_many(Kind::AnsweredFromTable, u64::from(*answered_from_table));
        if self.log.len() == 1 || self.log[self.log.len() - 2].block.view < block.view {
            counters.add(Kind::NoOp);
        }
        for (session, number) in executed {
            self.executes(Sequence { session: *session, number: *number }, *block)?;
        }
        Ok(())
    }

    /// What a replica says of itself after a step. `fenced`: it knows that its state is wrong.
    pub fn progresses(&mut self, replica: usize, progress: &Progress, fenced: bool) -> Result<(), Violation> {
        if self.replicas[replica].lost.is_some() {
            return Ok(());
        }
        let me = slot(replica);
        let Progress { role, view, head, committed, applied, digest, snapshots: _, divergences: _, scrubbing: _ } =
            progress;
        require!(
            applied <= committed && committed <= head,
            "applied ≤ committed ≤ head",
            "{me}: {applied} {committed} {head}"
        );
        require!(*role != RoleName::Leader || view.leader == me, "one leader per view", "{me} leads view {view}");
        let memory = &mut self.replicas[replica];
        require!(*applied == memory.applied, "applied in order", "{me} is at {applied}, not {}", memory.applied);
        require!(
            *committed >= memory.committed,
            "committed never shrinks",
            "{me} has {committed} after {}",
            memory.committed
        );
        require!(
            *view >= memory.view && *view >= memory.promised,
            "views never decrease",
            "{me} is in view {view} after {}, its promises name {}",
            memory.view,
            memory.promised
        );
        memory.committed = *committed;
        memory.view = *view;
        require!(
            fenced || self.replicas[replica].suspect || self.agrees(replica, *applied, *digest),
            "equal digest at equal height",
            "{me} has {digest} at {applied}"
        );
        Ok(())
    }

    /// A replica's state is that of a snapshot: blocks are applied from there on.
    pub fn starts_at(&mut self, replica: usize, height: Height) {
        self.replicas[replica].applied = height;
    }

    /// The process of a replica ended.
    pub fn stopped(&mut self, replica: usize) {
        let memory = &mut self.replicas[replica];
        memory.applied = Height::ZERO;
        memory.committed = Height::ZERO;
        memory.view = View::ZERO;
    }

    /// The last block that any replica applied.
    pub fn last_applied(&self) -> Option<BlockRef> {
        self.log.last().map(|entry| entry.block)
    }

    /// Blocks committed.
    pub fn height(&self) -> Height {
        Height::new(self.log.len() as u64)
    }
}

/// The slot of a replica by its index.
pub fn slot(replica: usize) -> Slot {
    Slot::new(replica as u32 + 1)
}

fn index(height: Height) -> Option<usize> {
    height.get().checked_sub(1).map(|index| index as usize)
}
