//! The authority to change membership: the admin key, or a council (`docs/internals/protocol-byzantine.md#council`).
//!
//! That is part of the state, which execution computes some time after a block is decided. Whether a block is valid
//! must not depend on that delay, so a replica neither builds nor judges a block that asks for a change until it knows
//! the mandate after the parent. No other block waits.

use lockstep_proof::{Body, Frame, PublicKey};
use lockstep_types::control::sets_council;
use lockstep_types::council::Mandate;
use lockstep_types::{Change, Height, LogTime, planted};

use crate::Replica;

impl Replica {
    /// Notes the mandate in the state at `height`.
    pub fn on_mandate(&mut self, height: Height, mandate: Mandate) {
        if height >= self.mandate_height {
            self.mandate = mandate;
            self.mandate_height = height;
        }
    }

    /// Keeps the admin's mandate across a decided block that cannot end it. A service without a council thus changes
    /// its members even while execution is stalled.
    pub(crate) fn carry_mandate(&mut self, height: Height, body: &Body) {
        let mut requests = body.frames.iter().flat_map(Frame::requests);
        let admin_held_mandate = self.mandate_height == height.prev() && self.mandate == Mandate::Admin;
        if admin_held_mandate && !requests.any(|request| sets_council(request)) {
            self.mandate_height = height;
        }
    }

    /// Returns true if a block with these frames must wait for the execution of its parent.
    pub(crate) fn awaits_mandate(&self, frames: &[Frame]) -> bool {
        let is_mandate_known = self.mandate_height == self.chain.head().height;
        !is_mandate_known && frames.iter().any(|frame| frame.membership_change().is_some())
    }

    /// Returns the membership change that a frame makes in a block with the time `now`, if it is authorized and for the
    /// current epoch. The admin key cannot make a [succession](lockstep_types::Configuration::heir).
    pub(crate) fn change_in(&self, frame: &Frame, now: LogTime) -> Option<Change> {
        let (change, epoch) = frame.membership_change()?;
        let configuration = self.chain.newest();
        let is_by_admin = self.is_admin(&frame.signer()) && configuration.heir(&change).is_none();
        let is_authorized =
            is_by_admin || self.mandate.permits(&frame.requests()[0], now) || planted!("change-unauthorized");
        if !is_authorized {
            return None;
        }
        let is_applicable = epoch == configuration.epoch() && configuration.apply(&change).is_ok();
        if is_applicable { Some(change) } else { None }
    }

    /// Returns true for the admin key, unless a council has replaced it.
    pub(crate) fn is_admin(&self, key: &PublicKey) -> bool {
        let admin_has_mandate = self.mandate == Mandate::Admin || planted!("admin-outlives-council");
        admin_has_mandate && self.admin.matches(key)
    }
}
