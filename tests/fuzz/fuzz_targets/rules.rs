//! Fuzzes the consensus core. The input chooses a schedule for a whole service: message deliveries, power failures and
//! membership changes. No committed block may be lost, and the service must make progress afterwards.
//!
//! After every step, a copy of one replica also receives a forged message. It may accept or reject the message, but
//! must not panic. The copy is then discarded, because the crash fault model guarantees nothing once members lie.
#![no_main]

use lockstep_consensus::{Effects, FetchRefusal, Input, Message, Moment, Replica};
use lockstep_fuzz::fuzz_target;
use lockstep_types::{BlockRef, Digest, Epoch, Height, Slot, SnapshotRef, View};

#[path = "../../../replica/consensus/tests/changing_members.rs"]
mod changing_members;

use changing_members::{Dice, follow};

fuzz_target!(|data: &[u8]| {
    if let Some((seed, chosen)) = data.split_first() {
        follow(u64::from(*seed), chosen, deliver_forged);
    }
});

fn deliver_forged(mut to: Replica, now: Moment, dice: &mut Dice) {
    let message = message(&to, dice);
    let from = Slot::new(dice.below(8) as u32);
    let epoch = Epoch::new(number(to.config().epoch().get(), dice));
    let _: Effects = to.step(now, Input::Receive { from, epoch, message });
}

/// Returns a number near `about`, an extreme, or a random number.
fn number(about: u64, dice: &mut Dice) -> u64 {
    match dice.below(16) {
        0 => 0,
        1 => u64::MAX,
        2 => dice.below(u64::MAX),
        near => about.saturating_add(near).saturating_sub(8),
    }
}

fn view(to: &Replica, dice: &mut Dice) -> View {
    View::new(number(to.view().round, dice), Slot::new(dice.below(8) as u32))
}

fn height(to: &Replica, dice: &mut Dice) -> Height {
    Height::new(number(to.head().height.get(), dice))
}

/// Returns a block on the replica's chain, or one that does not exist.
fn block(to: &Replica, dice: &mut Dice) -> BlockRef {
    let height = height(to, dice);
    match to.chain().at(height) {
        Some(block) if dice.below(4) > 0 => block,
        _ => BlockRef { view: view(to, dice), height, hash: Digest::of(b"unknown block") },
    }
}

fn message(to: &Replica, dice: &mut Dice) -> Message {
    match dice.below(10) {
        0 => Message::Heartbeat {
            view: view(to, dice),
            round: number(0, dice),
            head: block(to, dice),
            committed: block(to, dice),
            acknowledged: height(to, dice),
        },
        1 => Message::HeartbeatReply { view: view(to, dice), round: number(0, dice) },
        2 => {
            let BlockRef { height, hash, .. } = block(to, dice);
            Message::Ack { view: view(to, dice), height, hash, applied: height, digest: Digest::ZERO }
        }
        3 => Message::PreCheck { view: view(to, dice) },
        4 => Message::PreCheckReply {
            view: view(to, dice),
            would_leave: dice.below(2) > 0,
            current: view(to, dice),
            head: block(to, dice),
            committed: block(to, dice),
            fenced: dice.below(2) == 0,
        },
        5 => Message::HandOver { view: view(to, dice), next: view(to, dice) },
        6 => Message::Timeout {
            view: view(to, dice),
            rank: block(to, dice),
            faults: vec![height(to, dice)],
            fenced: dice.below(2) == 0,
        },
        7 => {
            let BlockRef { height, hash, .. } = block(to, dice);
            Message::Fetch { after: height, anchor: hash, tip: block(to, dice) }
        }
        kind => {
            let snapshot = SnapshotRef { block: block(to, dice), manifest: Digest::ZERO };
            let refusals = [FetchRefusal::Diverged, FetchRefusal::Nothing, FetchRefusal::Compacted { snapshot }];
            let blocks = if kind == 8 { Ok(Vec::new()) } else { Err(refusals[dice.below(3) as usize]) };
            Message::Fetched { after: height(to, dice), blocks, committed: block(to, dice) }
        }
    }
}
