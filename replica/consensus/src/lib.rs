//! The consensus core: replicas agree on one log of blocks while a minority of them crashes or is unreachable.
//!
//! The protocol is a close relative of Raft and Viewstamped Replication. One replica, the leader, appends blocks to the
//! log and sends them to the others. A block is committed once a quorum (a majority of the voters) has it on disk. Any
//! two quorums intersect, so a later leader always learns of every committed block. Replicas may crash, disks may be
//! damaged, and messages may be lost, delayed, duplicated or reordered. Byzantine faults are not tolerated, and
//! messages carry no signatures. Clocks decide when something is attempted, never whether it is safe.
//!
//! # Terms
//!
//! | Term | Meaning | In Raft |
//! |---|---|---|
//! | block | A batch of commands. Its header contains the hash of the previous block. | log entry |
//! | chain, head | The log of one replica, and its last block. | log, last entry |
//! | height | The position of a block in the chain, starting at 1. | index |
//! | slot | The number of a member, printed as `r3`. | server id |
//! | view | A round and the slot of its leader. View `4.3` is led by `r3`. | term |
//! | rank | A block's view, then its height. The rank of the head orders chains. | (last term, last index) |
//! | `Timeout` | A vote to enter a view. | RequestVote and its reply |
//! | certificate | The `Timeout` votes of a quorum for one view. | winning an election |
//! | hard state | The newest vote, and the newest view that the replica led. | currentTerm, votedFor |
//! | standby | A member that receives the log but does not vote. | learner |
//! | epoch | The number of a membership configuration. | |
//! | fenced | The replica's state machine may have diverged. Its log and its vote are still valid. | |
//! | recovering | The replica lost acknowledged blocks to disk damage and is fetching them again. | |
//!
//! # Electing a leader
//!
//! 1. A follower that stops hearing from its leader asks the other voters whether they would change views as well. This
//!    pre-vote changes no state, so one isolated replica cannot disrupt a healthy view (`pre_vote`).
//! 2. If a quorum agrees, the follower nominates the voter with the best chain. It persists a `Timeout` vote for a new
//!    view led by that voter and broadcasts it. Voters that have also lost the leader cast the same vote
//!    (`view_change`).
//! 3. Each vote names the voter's head. Once the nominee has a certificate, it fetches the highest-ranked chain in it,
//!    unless it has that chain already. That chain contains every committed block.
//! 4. The new leader persists a `Lead` record and proposes an empty block, the no-op. It proposes nothing else until
//!    the no-op is committed.
//!
//! # Replicating the log
//!
//! 1. The leader pipelines blocks up to a window, and writes them to its own disk in parallel (`leader`).
//! 2. A follower appends a block if it has the parent, and acknowledges the block once it is durable. An
//!    acknowledgement covers all lower blocks (`follower`).
//! 3. The leader commits a block of its own view, and thereby all lower blocks, when a quorum has acknowledged it.
//!    Proposals and heartbeats carry the commit pointer to the followers.
//! 4. A follower that has missed blocks fetches them, or a snapshot, from any peer (`catch_up`, `staging`, `snapshot`).
//!
//! Linearizable reads need one round of heartbeats and no write (`read_index`). A block can carry one membership change
//! (`membership`, which also has the safety argument). A leader can hand its role to another voter (`transfer`).
//!
//! # Differences from Raft
//!
//! - The view number contains its leader. Two replicas can never lead the same view, so there are no split votes and no
//!   randomized timeouts.
//! - Voters do not refuse a nominee whose log is behind. The nominee catches up after the vote, as in Viewstamped
//!   Replication.
//! - Followers pull missing blocks. Hashes let them verify blocks from any peer, so the leader keeps no nextIndex.
//! - Membership changes add or remove one member at a time, and also need a joint quorum until they are committed.
//! - Raft assumes that disks do not lose data. Here a replica that has lost acknowledged blocks does not vote until it
//!   has fetched them again ([`Recovered::set_recovery_target`]).
//!
//! # Driving a replica
//!
//! The crate is a pure state machine without I/O, clock or randomness. Its caller, the host, passes each [`Input`] and
//! the current time to [`Replica::step`] and carries out the returned [`Effects`]. The state is `Clone + Eq + Hash`, so
//! the simulator and the exhaustive search run the same code as production.
//!
//! An invalid or stale message is reported in [`Effects::rejected`]. Assertions stop a replica whose own invariants are
//! broken, or that sees two different blocks with the same view and height.
//!
//! `docs/internals/protocol.md` specifies the protocol and describes the counterexamples that comments cite by name.
//! `testscripts/RULES.md` maps each rule to its source line and to a script that fails without it.
#![cfg_attr(not(test), no_std)]

extern crate alloc;

mod catch_up;
mod chain;
mod display;
mod effects;
mod follower;
mod leader;
mod membership;
mod message;
mod planted;
mod pre_vote;
mod read_index;
mod recovered;
mod reject;
mod replica;
mod restore;
mod slow_disk;
mod snapshot;
mod staging;
mod status;
mod suspension;
mod transfer;
mod view_change;

pub use chain::Chain;
pub use effects::{Effects, HardState, Input, Moment, ReadId, ReadOutcome, Record, RecordSeq, Serve};
pub use membership::{Membership, Standing};
pub use message::{Envelope, FetchRefusal, Message};
pub use recovered::Recovered;
pub use reject::{ChangeRefusal, Reject};
pub use replica::{Options, ROUNDS_AHEAD, Replica, RoleName, SEVERE_HANDICAP, Timing};
pub use restore::RestoredBlocks;
