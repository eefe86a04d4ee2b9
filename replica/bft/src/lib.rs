//! Byzantine consensus: replicas agree on one chain of blocks while fewer than a third of the voters lie.
//!
//! The algorithm is Tendermint (Buchman, Kwon and Milosevic, "The latest gossip on BFT consensus", 2018). It decides
//! one *height* at a time, in *rounds* of three steps:
//!
//! 1. The round's proposer signs a *proposal* for a block.
//! 2. Each voter *prevotes* for the block, or for nil if it is missing, unacceptable or against the voter's lock.
//! 3. A voter that sees a quorum of prevotes for the block *locks* on it and *precommits* it.
//!
//! A quorum of precommits decides the block for good. A quorum is more than two thirds of the voters, so any two
//! quorums share a correct voter, whose lock keeps later rounds from deciding another block. If a round fails, the next
//! one has another proposer and longer timeouts.
//!
//! Malachite's driver implements these rules. This crate adds everything that the paper takes for granted:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `driver` | Adapts Malachite's driver, which sees only slots and block hashes |
//! | `voting`, `ballots` | Check, store and count proposals and votes in bounded memory, and decide blocks |
//! | `journal` | Makes each own ballot durable before it is sent, and restores the driver after a restart |
//! | `proposer` | Chooses the stable leader, builds its blocks and judges those of others |
//! | `mandate` | Knows whether the admin key or a council may change the members |
//! | `time`, `level` | State and check a block's timestamp and tick, and decide when blocks start to have ticks |
//! | `pacemaker` | Runs timeouts only while there is work, and retransmits |
//! | `relay` | Passes ballots on over a broken link |
//! | `mempool` | Holds signed frames until a block includes them, and notices censorship |
//! | `barrier` | Finds a height above everything that was decided before this process started |
//! | `space` | Holds blocks back while the local disk has no space for them |
//! | `catch_up`, `peers` | Fetch decided blocks and membership changes by their certificates |
//!
//! # Driving a replica
//!
//! A [`Replica`] has no I/O, clock or randomness. The host [verifies](verify_messages) the signatures of each message
//! on any thread, passes it to [`Replica::receive`], calls [`Replica::poll`] and carries out the [`Effects`]. A message
//! that no correct replica would send is reported as a [`Fault`] and changes nothing.
//!
//! `docs/internals/protocol-byzantine.md` specifies the protocol.

mod ballots;
mod barrier;
mod catch_up;
mod driver;
mod effects;
#[cfg(test)]
mod frozen;
mod journal;
mod level;
mod mandate;
mod mempool;
mod message;
mod pacemaker;
mod peers;
mod proposer;
mod relay;
mod replica;
mod space;
mod status;
mod time;
mod voting;

pub use effects::{Effects, Fault, Record};
pub use journal::Recovered;
pub use mempool::NotAdmitted;
pub use message::{BLOCKS_MAX, EPOCHS_MAX, Message, Proposal, Status, Traffic, verify_messages};
pub use replica::{Options, Replica, Timing};
pub use space::{Classifier, FrameClass, LogSpace};
