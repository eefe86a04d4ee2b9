//! The part of an engine that depends on the service's fault model. The genesis selects it once, at startup.
//!
//! | Model | Owns | Believes |
//! |---|---|---|
//! | [`Crash`] | Its consensus, `requests`, `rollback` and `ticker` | Any one member |
//! | [`Byzantine`] | Its consensus and `receipts` | Certificates, and f+1 matching statements |
//!
//! The engine gives both the same [`Notice`]s about its disk and its state, and reads both through
//! [`ConsensusView`]. For each call, it lends the model the shared components as a [`Context`].

mod byzantine;
mod crash;

use std::collections::{BTreeSet, VecDeque};

use lockstep_consensus::{Chain, Membership, Moment, RecordSeq, RestoredBlocks, RoleName, Serve};
use lockstep_proof::Certificate;
use lockstep_types::{BlockRef, Configuration, Digest, Epoch, Height, LogTime, Slot, SnapshotRef, View};
use lockstep_wal::Disk;

use crate::clock::Clock;
use crate::consensus::{ConsensusView, Diagnostics};
use crate::divergence::Divergence;
use crate::execution::Execution;
use crate::features::Features;
use crate::log::Log;
use crate::output::OutputBuffer;
use crate::requests::Requests;
use crate::rollback::RollbackDetector;
use crate::snapshots::Snapshots;
use crate::space::Space;

pub(crate) use byzantine::Byzantine;
pub(crate) use crash::Crash;

/// The consensus protocol of a service, with the components that only its fault model has.
#[expect(clippy::large_enum_variant, reason = "a process has one")]
#[repr(u8)] // A tag of its own is cheaper to test than a niche.
pub(crate) enum Model {
    Crash(Crash),
    Byzantine(Byzantine),
}

/// The components that both models use.
pub(crate) struct Context<'a, D: Disk> {
    pub log: &'a mut Log<D>,
    pub out: &'a mut OutputBuffer,
    pub to_serve: &'a mut VecDeque<Serve>,
    pub execution: &'a mut Execution,
    pub snapshots: &'a mut Snapshots,
    pub space: &'a mut Space,
    pub divergence: &'a Divergence,
    pub features: &'a Features,
    pub clock: &'a Clock,
}

/// Something that happened on this replica. Each has the meaning of the [`lockstep_consensus::Input`] of that name.
pub(crate) enum Notice {
    Tick,
    Durable(RecordSeq),
    Applied {
        height: Height,
        digest: Digest,
    },
    Offer(Option<SnapshotRef>),
    Installed {
        snapshot: SnapshotRef,
        log_time: LogTime,
        configuration: Configuration,
    },
    InstallFailed,
    BaseUnlogged,
    /// The certificate is that of the last block. Only the Byzantine model has one.
    Restored {
        blocks: Box<RestoredBlocks>,
        certificate: Option<Certificate>,
        committed: BlockRef,
    },
    Compact(Height),
    Fence(bool),
    Disconnected(Slot),
    HandOver(Option<Slot>),
}

impl Model {
    /// Returns the unsigned requests. The Byzantine model orders reads like commands, and has none.
    #[inline]
    pub fn requests(&mut self) -> Option<&mut Requests> {
        if let Model::Crash(crash) = self { Some(&mut crash.requests) } else { None }
    }

    /// Returns the rollback detector. The Byzantine model counts a rolled-back replica as a faulty one.
    #[inline]
    pub fn rollback(&self) -> Option<&RollbackDetector> {
        if let Model::Crash(crash) = self { Some(&crash.rollback) } else { None }
    }

    /// Returns whether the shared components may receive a message from this sender.
    pub fn admits(&mut self, now: Moment, from: Slot, epoch: Epoch) -> bool {
        if let Model::Crash(crash) = self
            && !crash.hears(now, from)
        {
            return false;
        }
        self.accepts(from, epoch)
    }
}

/// Implements methods that call the same method of the selected protocol.
macro_rules! delegate {
    ($(fn $name:ident(&self $(, $argument:ident: $type:ty)*) -> $result:ty;)*) => {$(
        #[inline]
        fn $name(&self $(, $argument: $type)*) -> $result {
            match self {
                Model::Crash(model) => model.consensus.$name($($argument),*),
                Model::Byzantine(model) => model.consensus.$name($($argument),*),
            }
        }
    )*};
}

impl ConsensusView for Model {
    delegate! {
        fn me(&self) -> Slot;
        fn role(&self) -> RoleName;
        fn leader(&self, now: Moment) -> Option<Slot>;
        fn chain(&self) -> &Chain;
        fn committed(&self) -> BlockRef;
        fn durable_height(&self) -> Height;
        fn offered_snapshot(&self) -> Option<SnapshotRef>;
        fn membership(&self) -> Membership<'_>;
        fn peers(&self) -> BTreeSet<Slot>;
        fn is_voter(&self, slot: Slot) -> bool;
        fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool;
        fn acknowledged(&self, member: Slot, now: Moment) -> Option<(Height, bool)>;
        fn config(&self) -> &Configuration;
        fn deadline(&self) -> Moment;
        fn accepts(&self, from: Slot, epoch: Epoch) -> bool;
        fn view(&self) -> View;
        fn is_recovering(&self) -> bool;
        fn is_dispensable(&self) -> bool;
        fn diagnostics(&self, now: Moment) -> Diagnostics;
    }
}
