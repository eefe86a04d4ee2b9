//! Rebuilding a replica's consensus state from its snapshot and write-ahead log at startup.

use lockstep_types::{BlockHeader, BlockRef, Configuration, Digest, Height, LogTime, View};

use crate::chain::Chain;
use crate::effects::HardState;

/// The durable state from which a replica starts: an optional snapshot and the write-ahead log.
///
/// The host creates it with [`Self::new`] or [`Self::above`], replays the log's records in order, and passes the result
/// to [`crate::Replica::start`].
#[derive(Clone, Debug)]
pub struct Recovered {
    pub(crate) chain: Chain,
    /// The last block or base record replayed, whether or not it is on the chain.
    last: Option<BlockRef>,
    pub(crate) committed: BlockRef,
    pub(crate) timeout: Option<View>,
    pub(crate) lead: Option<View>,
    recovery_target: Option<(View, Height)>,
}

impl Recovered {
    /// Starts from the genesis configuration, without a snapshot.
    pub fn new(genesis: Configuration) -> Self {
        Recovered {
            chain: Chain::new(genesis),
            last: None,
            committed: BlockRef::GENESIS,
            timeout: None,
            lead: None,
            recovery_target: None,
        }
    }

    /// Starts from a durable snapshot of block `base`, which has the given log time. `configuration` is in force above
    /// it.
    pub fn above(base: BlockRef, log_time: LogTime, configuration: Configuration) -> Self {
        Recovered {
            chain: Chain::above(base, log_time, configuration),
            last: None,
            committed: base,
            timeout: None,
            lead: None,
            recovery_target: None,
        }
    }

    /// Replays a block and returns whether it was added to the chain.
    ///
    /// With a snapshot, some blocks are expected not to fit: those that the snapshot covers, and uncommitted blocks
    /// whose parents were replaced and then compacted.
    pub fn block(&mut self, header: &BlockHeader, hash: Digest) -> bool {
        self.last = Some(BlockRef { view: header.view, height: header.height, hash });
        let parent = self.chain.at(header.height.prev());
        let extends_parent = parent.is_some_and(|parent| parent.hash == header.parent && parent.view <= header.view);
        let fits = header.height > self.chain.base().height && extends_parent && self.chain.admits(header);
        if fits {
            self.chain.put(header, hash);
        }
        fits
    }

    /// Returns the last block of the log if the chain does not account for it, which means that the log has a gap.
    pub fn missing(&self) -> Option<BlockRef> {
        self.last.filter(|last| !self.accounts_for(*last))
    }

    /// Returns true if `written` is on the chain or is superseded by the snapshot. A block whose height or rank is not
    /// above the snapshot's is either covered by the snapshot or was never committed.
    pub fn accounts_for(&self, written: BlockRef) -> bool {
        let base = self.chain.base();
        self.chain.holds(written) || written.height <= base.height || written.rank() <= base.rank()
    }

    /// Replays a [`crate::Record::Base`].
    pub fn base(&mut self, block: BlockRef) {
        self.last = Some(block);
    }

    /// Marks `block` as committed because a durable snapshot of it exists. Returns false if it is not on the chain.
    #[must_use]
    pub fn committed(&mut self, block: BlockRef) -> bool {
        let holds = self.chain.holds(block);
        if holds && block.height > self.committed.height {
            self.committed = block;
        }
        holds
    }

    /// Replays hard state, from the log or from its backup copy. The highest view of each kind applies.
    pub fn hard_state(&mut self, state: HardState) {
        match state {
            HardState::Timeout(view) => self.timeout = self.timeout.max(Some(view)),
            HardState::Lead(view) => self.lead = self.lead.max(Some(view)),
        }
    }

    /// Records that the replica may have lost acknowledged blocks up to `rank` to disk damage. It will not vote until
    /// its head reaches that rank again.
    pub fn set_recovery_target(&mut self, rank: (View, Height)) {
        self.recovery_target = self.recovery_target.max(Some(rank));
    }

    /// Returns the recovery target set by [`Self::set_recovery_target`], unless the chain already reaches it.
    pub fn recovery_target(&self) -> Option<(View, Height)> {
        self.recovery_target.filter(|target| self.chain.head().rank() < *target)
    }

    /// Returns the chain replayed so far.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }
}
