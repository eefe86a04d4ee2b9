//! Steps consensus and applies its effects.
//!
//! This module enforces the durability rule of the protocol: a vote or an acknowledgement leaves the replica only after
//! the log record that backs it is on the disk.

use std::collections::VecDeque;

use lockstep_consensus::{Effects, Envelope, Input, Message, Moment, RecordSeq, Reject};
use lockstep_types::{BlockRef, planted};
use lockstep_wal::Disk;

use super::Crash;
use crate::consensus::ConsensusView;
use crate::model::{Context, Notice};

/// The effects of a step that concern only its caller.
pub(super) struct Stepped {
    /// The block that a proposal or a membership change produced.
    pub proposed: Option<BlockRef>,
    /// The reason why consensus rejected the input.
    pub rejected: Option<Reject>,
}

impl Crash {
    #[inline]
    pub fn notify(&mut self, now: Moment, notice: Notice, cx: &mut Context<'_, impl Disk>) {
        let input = match notice {
            Notice::Tick => Input::Tick,
            Notice::Durable(durable) => {
                // The held messages go out first. Otherwise an older acknowledgement could follow a vote that this
                // step repeats.
                self.release(durable, cx);
                Input::Durable(durable)
            }
            Notice::Applied { height, digest } => Input::Applied { height, digest },
            Notice::Offer(offer) => Input::Offer(offer),
            Notice::Installed { snapshot, log_time, configuration } => {
                Input::Installed { snapshot, log_time, configuration }
            }
            Notice::InstallFailed => Input::InstallFailed,
            Notice::BaseUnlogged => Input::BaseUnlogged,
            Notice::Restored { blocks, committed, certificate: _ } => Input::Restored { blocks, committed },
            Notice::Compact(height) => Input::Compact(height),
            Notice::Fence(is_fenced) => Input::Fence(is_fenced),
            Notice::Disconnected(peer) => Input::Disconnected(peer),
            Notice::HandOver(target) => Input::HandOver { target },
        };
        self.step(now, input, cx);
    }

    /// Gives one input to consensus and applies the effects. Nothing else calls `CrashConsensus::step`.
    pub(super) fn step(&mut self, now: Moment, input: Input, cx: &mut Context<'_, impl Disk>) -> Stepped {
        let old_head = self.consensus.chain().head();
        // Repaired blocks are this replica's own, and the log has already taken them back.
        let is_repair = matches!(input, Input::Restored { .. });
        // `committed` reports only that the commit pointer moved. Blocks are applied later, in bounded batches, and
        // again from a lower height after a rebuild, so `poll_execution` reads the current pointer instead.
        let Effects { send, persist, send_after, serve, install, proposed, committed: _, reads, rejected } =
            self.consensus.step(now, input);
        cx.out.set_epoch(self.consensus.config().epoch());

        for envelope in send {
            cx.out.send_envelope(envelope);
        }
        if !is_repair {
            self.check_replaced(now, old_head, &persist, cx.log);
        }
        for (seq, record) in persist {
            cx.log.push(seq, record);
        }
        for (seq, envelope) in send_after {
            if seq <= cx.log.durable() || planted!("ack-before-sync") {
                cx.out.send_envelope(envelope);
            } else {
                self.held.push(seq, envelope);
            }
        }
        cx.to_serve.extend(serve);
        if let Some((from, snapshot)) = install {
            cx.snapshots.fetch_offered(from, snapshot, &self.consensus);
        }
        for (id, outcome) in reads {
            self.requests.on_read_decided(id, outcome, cx.out);
        }
        Stepped { proposed, rejected }
    }

    /// Sends the messages that have waited for the records up to `durable`.
    fn release(&mut self, durable: RecordSeq, cx: &mut Context<'_, impl Disk>) {
        let mut released = self.held.release(durable).into_iter();
        while let Some(envelope) = released.next() {
            let is_redundant = released.as_slice().iter().any(|later| supersedes(later, &envelope));
            if !is_redundant {
                cx.out.send_envelope(envelope);
            }
        }
    }
}

/// Messages that wait for their log records to become durable, in the order of those records.
#[derive(Debug, Default)]
pub(super) struct HeldMessages(VecDeque<(RecordSeq, Envelope)>);

impl HeldMessages {
    /// Holds a message until record `seq` is durable.
    ///
    /// A follower repeats its acknowledgement until the leader has it. Only the latest one per record is kept, so that
    /// a stalled disk does not exhaust the memory.
    fn push(&mut self, seq: RecordSeq, envelope: Envelope) {
        let mut same_record = self.0.iter_mut().rev().take_while(|(other, _)| *other == seq);
        match same_record.find(|(_, earlier)| supersedes(&envelope, earlier)) {
            Some((_, earlier)) => *earlier = envelope,
            None => self.0.push_back((seq, envelope)),
        }
    }

    /// Removes and returns the messages whose records are durable.
    fn release(&mut self, durable: RecordSeq) -> Vec<Envelope> {
        let count = self.0.iter().take_while(|(seq, _)| *seq <= durable).count();
        self.0.drain(..count).map(|(_, envelope)| envelope).collect()
    }
}

/// Returns whether `later` makes `earlier` redundant. Acknowledgements are cumulative within a view.
fn supersedes(later: &Envelope, earlier: &Envelope) -> bool {
    match (&later.message, &earlier.message) {
        (Message::Ack { view: new, .. }, Message::Ack { view: old, .. }) => later.to == earlier.to && new == old,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::{Digest, Epoch, Height, Slot, View};

    use super::*;

    #[test]
    fn repeated_acks_do_not_pile_up_behind_stalled_disk() {
        let view = View::new(1, Slot::new(2));
        let ack = |height, applied| {
            let (hash, digest) = (Digest::ZERO, Digest::ZERO);
            let message =
                Message::Ack { view, height: Height::new(height), hash, applied: Height::new(applied), digest };
            Envelope { to: view.leader, epoch: Epoch::new(1), message }
        };
        let mut held = HeldMessages::default();
        let first = RecordSeq::ZERO.next();
        held.push(first, ack(1, 0));
        for applied in 0..1_000 {
            held.push(first.next(), ack(2, applied));
        }
        assert_eq!(held.0.len(), 2);
        // The acknowledgement of the earlier record is still released earlier.
        assert_eq!(held.release(first), [ack(1, 0)]);
        assert_eq!(held.release(first.next()), [ack(2, 999)]);
    }
}
