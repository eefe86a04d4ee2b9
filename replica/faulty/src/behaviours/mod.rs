//! The faulty behaviours, and the hooks through which they act.

mod bad_certificates;
mod bad_votes;
mod censor;
mod double_voter;
mod echo_voter;
mod equivocator;
mod extreme_numbers;
mod false_status;
mod flooder;
mod forger;
mod forgets_lock;
mod replayer;
mod selective_sender;
mod silent;
mod slow;
mod wrong_clock;
mod wrong_reply;
mod wrong_snapshot;

use lockstep_bft::Message;
use lockstep_engine::{FrameRefusal, PeerMessage, Status, Token};
use lockstep_proof::{Frame, Receipt};
use lockstep_types::Slot;

use crate::context::Context;

/// The engine's answers to frames.
type Answers = Vec<(Token, Result<Vec<Receipt>, FrameRefusal>)>;

/// A name, and the function that creates its behaviour.
type Entry = (&'static str, fn() -> Box<dyn Behaviour>);

/// All behaviours.
pub(crate) const ALL: &[Entry] = &[
    ("silent", create::<silent::Silent>),
    ("slow", create::<slow::Slow>),
    ("equivocator", create::<equivocator::Equivocator>),
    ("double-voter", create::<double_voter::DoubleVoter>),
    ("echo-voter", create::<echo_voter::EchoVoter>),
    ("forgets-lock", create::<forgets_lock::ForgetsLock>),
    ("selective-sender", create::<selective_sender::SelectiveSender>),
    ("censor", create::<censor::Censor>),
    ("forger", create::<forger::Forger>),
    ("replayer", create::<replayer::Replayer>),
    ("wrong-clock", create::<wrong_clock::WrongClock>),
    ("wrong-reply", create::<wrong_reply::WrongReply>),
    ("wrong-snapshot", create::<wrong_snapshot::WrongSnapshot>),
    ("false-status", create::<false_status::FalseStatus>),
    ("bad-votes", create::<bad_votes::BadVotes>),
    ("bad-certificates", create::<bad_certificates::BadCertificates>),
    ("flooder", create::<flooder::Flooder>),
    ("extreme-numbers", create::<extreme_numbers::ExtremeNumbers>),
];

fn create<B: Behaviour + Default + 'static>() -> Box<dyn Behaviour> {
    Box::<B>::default()
}

/// One way to misbehave. A hook that returns false drops its input or output. The defaults change nothing.
pub(crate) trait Behaviour: Send {
    /// Sees a consensus message before the engine does.
    fn on_receive(&mut self, _: &mut Context, _from: Slot, _: &Message) -> bool {
        true
    }

    /// Sees a message about snapshots or digests before the engine does.
    fn on_receive_other(&mut self, _: &mut Context, _from: Slot, _: &PeerMessage) -> bool {
        true
    }

    /// Sees a client's frame before the engine does.
    fn on_frame(&mut self, _: &mut Context, _: Token, _: &Frame) -> bool {
        true
    }

    /// Sees an outgoing consensus message. What the hook sends goes out before that message.
    fn on_send(&mut self, _: &mut Context, _to: Slot, _: &Message) -> bool {
        true
    }

    /// Sees an outgoing message about snapshots or digests.
    fn on_send_other(&mut self, _: &mut Context, _to: Slot, _: &PeerMessage) -> bool {
        true
    }

    /// Rewrites the answers to clients.
    fn on_receipts(&mut self, _: &mut Context, _: &mut Answers) {}

    /// Runs four times in each timeout.
    fn on_tick(&mut self, _: &mut Context) {}

    /// Rewrites the replica's status.
    fn on_status(&self, _: &mut Status) {}
}
