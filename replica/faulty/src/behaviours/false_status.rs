//! Lies about its progress to its peers, and claims to the operator that it leads an epoch that does not exist.

use lockstep_consensus::RoleName;
use lockstep_types::{Change, Epoch, Height, ReplicaId};

use super::*;

/// The number of blocks by which it claims to be ahead.
const AHEAD: u64 = 1_000_000;

#[derive(Default)]
pub(super) struct FalseStatus;

impl Behaviour for FalseStatus {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Message::Status(real) = message else { return !matches!(message, Message::Blocks(_)) };
        let heights = [Height::ZERO, real.head, real.head.plus(1), real.head.plus(AHEAD)];
        let status = lockstep_bft::Status {
            head: context.pick(&heights),
            base: context.pick(&heights),
            epoch: context.pick(&[Epoch::FIRST, real.epoch, Epoch::new(AHEAD)]),
            declines: context.percent(20),
            wants_block: context.percent(20),
        };
        context.send(to, &Message::Status(status));
        false
    }

    fn on_status(&self, status: &mut Status) {
        let ahead = status.head.plus(AHEAD);
        status.head = ahead;
        status.committed = ahead;
        status.applied = ahead;
        status.role = RoleName::Leader;
        status.leader = Some(status.slot);
        status.not_ready = None;
        status.not_ready_code = None;
        status.members.iter_mut().for_each(|member| member.connected = member.slot == status.slot);
        let membership = &mut status.membership;
        if let Ok(invented) = membership.newest.apply(&Change::AddStandby { replica: ReplicaId::from_bytes([7; 16]) }) {
            status.epoch = invented.epoch();
            membership.committed = invented.clone();
            membership.newest = invented;
            membership.height = ahead;
        }
    }
}
