//! Finds a height above every block that was decided before this process started.
//!
//! A replica executes a block before its own record of the decision is durable, so its log does not show how far it
//! had got. Neither do the heads that peers claim: they may lag, lie, or have lost the same record. The replica
//! therefore sends a new frame through the log. The block that includes it was decided after the start.

use lockstep_consensus::Moment;
use lockstep_proof::{Body, Frame};
use lockstep_types::{Command, Height};

use crate::Replica;

#[derive(Debug, Default)]
pub(crate) struct Barrier {
    /// The frame that this replica has sent through the log, until a block includes it.
    frame: Option<Frame>,
    /// The height of that block.
    height: Option<Height>,
}

impl Barrier {
    pub fn on_decided(&mut self, height: Height, body: &Body) {
        let Some(own) = &self.frame else { return };
        if body.frames.iter().any(|frame| frame.id() == own.id()) {
            self.frame = None;
            self.height = Some(height);
        }
    }
}

impl Replica {
    /// Returns the height of a block that was decided after the first call. The host repeats the call until there is
    /// one. No earlier process of this replica may have used the `nonce`.
    pub fn barrier(&mut self, now: Moment, nonce: [u8; 16]) -> Option<Height> {
        self.now = now;
        if self.barrier.height.is_none() && self.is_current(self.chain.head().height) {
            // A member is not a client, so this has no effect. Every release accepts it, even on a low disk.
            let request = || Command::OpenSession { nonce }.encode();
            let sign = || Frame::sign(self.service, &*self.signer, nonce, 0, &[request()]).expect("it is small");
            let frame = self.barrier.frame.get_or_insert_with(sign).clone();
            // This does nothing while the frame is pending, and the next call makes up for a refusal.
            let _ = self.admit(self.me, frame);
        }
        self.barrier.height
    }
}
