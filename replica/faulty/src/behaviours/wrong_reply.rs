//! Gives clients false replies and false refusals, and signs false statements for its peers.

use std::collections::BTreeMap;

use lockstep_proof::{Replies, Statement};
use lockstep_types::{Failure, FailureCode, Outcome};

use super::*;

#[derive(Default)]
pub(super) struct WrongReply {
    /// The frames that the engine has not answered yet.
    frames: BTreeMap<Token, Frame>,
    /// The true receipts of the previous frame.
    previous: Vec<Receipt>,
}

fn false_outcome(context: &mut Context) -> Outcome {
    match context.below(4) {
        0 => Outcome::Cancelled,
        1 => Outcome::Evicted,
        2 => Outcome::Failed { failure: Failure::from(FailureCode::Rejected) },
        _ => Outcome::Replied { reply: "false".into() },
    }
}

/// Returns receipts whose false replies match their statement. Only keys that this replica has can sign that.
fn forge(context: &mut Context, frame: &Frame, real: &Receipt) -> Option<Vec<Receipt>> {
    let outcomes = vec![false_outcome(context); frame.requests().len()];
    let replies = Replies::new(std::slice::from_ref(frame), &outcomes);
    let forged = replies.statement(&context.head.as_ref()?.block, real.statement.execution);
    let statement = Statement { epoch: context.configuration.epoch(), ..forged };
    let own = statement.sign(context.service, &*context.signer).signature;
    let mut signatures = match context.below(4) {
        0 => vec![own],
        1 => vec![own; real.signatures.len()],
        2 => real.signatures.clone(),
        _ => {
            let keys = context.removed_keys();
            let removed = keys.iter().map(|key| statement.sign(context.service, &**key).signature);
            [own].into_iter().chain(removed).take(real.signatures.len()).collect()
        }
    };
    signatures.sort_unstable_by_key(|signature| signature.signer);
    Some(replies.receipts(0, statement, &signatures))
}

impl Behaviour for WrongReply {
    fn on_frame(&mut self, _: &mut Context, token: Token, frame: &Frame) -> bool {
        self.frames.insert(token, frame.clone());
        true
    }

    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Message::Statement(signed) = message else { return true };
        let statement = Statement { replies: context.random_digest(), ..signed.statement };
        context.send(to, &Message::Statement(Box::new(statement.sign(context.service, &*context.signer))));
        false
    }

    fn on_receipts(&mut self, context: &mut Context, answers: &mut Answers) {
        for (token, answer) in answers {
            let Some(frame) = self.frames.remove(token) else { continue };
            let Ok(receipts) = &mut *answer else { continue };
            let previous = std::mem::replace(&mut self.previous, receipts.clone());
            match context.below(6) {
                0 => *answer = Err(context.pick(&[FrameRefusal::Unauthorized, FrameRefusal::Overloaded])),
                1 if !previous.is_empty() => *receipts = previous,
                2 => receipts[0].replies[0].outcome = false_outcome(context),
                _ => *answer = forge(context, &frame, &receipts[0]).ok_or(FrameRefusal::Unavailable),
            }
        }
    }
}
