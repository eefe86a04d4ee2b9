//! Compares the provider's books with the machine's.
//!
//! The checker reads neither the service's state nor its model. It knows what the machine's calls have sent, stopped
//! and been told, which requests the workers have made, and what the provider has done with them.
//!
//! - No message has two effects, and one that is answered with a 2xx has exactly one.
//! - A refusal or a certain failure has no effect, then or later.
//! - No attempt begins after a cancellation or a deadline, and a failure waits for the attempts that are running.
//! - Handlers run once, and in the order of sending for each order key.
//!
//! It excuses only what a service cannot know, which is the work of a worker that records no attempts.

use std::collections::BTreeMap;

use lockstep_types::Height;
use lockstep_types::outbox::Answer;

use super::{Violation, require};
use crate::Micros;
use crate::machine::application::{Note, PROVIDER};

const ONE_EFFECT: &str = "a message has exactly one effect";
const NO_EFFECT: &str = "a refusal or a certain failure has no effect";

/// What a worker knew when it made a request to the provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permit {
    /// The service has granted the attempt.
    Granted {
        /// The height of the service when the worker first asked for it.
        asked_at: Height,
        /// Whether the message was stopped by then.
        was_stopped: bool,
    },
    /// The service records no attempts, so the worker goes by its memory.
    Remembered,
    /// The worker is of an earlier release. It neither asks nor keeps to the lifetime of a key.
    None,
}

/// Both sides' entries for one message.
#[derive(Debug, Default)]
struct Account {
    destination: &'static str,
    /// The order key, if the service orders the answers.
    order_key: Option<&'static str>,
    /// Whether the service recorded attempts when the message was sent.
    is_recorded: bool,
    /// The service clock from which no attempt may begin.
    stops_at: Option<Micros>,
    answer: Option<Answer>,
    effects: u32,
    /// Whether a worker of an earlier release has sent the message.
    was_sent_unasked: bool,
}

impl Account {
    /// Returns whether the service's record of attempts lacks those of a worker of an earlier release.
    fn has_unknown_attempts(&self) -> bool {
        self.is_recorded && self.was_sent_unasked
    }

    /// Returns whether the machine has been told that nothing has happened.
    fn is_void(&self) -> bool {
        // The service cannot know of the attempts of an earlier release until that worker reports an answer.
        if self.has_unknown_attempts() {
            return false;
        }
        let Some(answer) = &self.answer else { return false };
        // The service vouches only for an answer with details.
        answer.details.is_some() && !is_success(answer) && !answer.is_uncertain()
    }
}

fn is_success(answer: &Answer) -> bool {
    answer.result.as_ref().is_ok_and(|response| (200..300).contains(&response.status))
}

/// The books of a run.
#[derive(Debug, Default)]
pub(crate) struct Books {
    accounts: BTreeMap<u64, Account>,
    /// The service clock of the machine's last call.
    clock: Micros,
    /// The last handled message of each destination and order key.
    handled: BTreeMap<(&'static str, &'static str), u64>,
}

impl Books {
    /// Enters what a successful call of the machine has done.
    pub fn on_note(&mut self, note: Note) -> Result<(), Violation> {
        match note {
            Note::Called { clock } => self.clock = clock,
            Note::Sent { id, destination, order_key, is_recorded } => {
                let is_ordered = is_recorded && !order_key.is_empty();
                let order_key = is_ordered.then_some(order_key);
                self.accounts.insert(id, Account { destination, order_key, is_recorded, ..Account::default() });
            }
            Note::Stopped { id, delay_ms } => self.on_stop(id, delay_ms),
            Note::Handled(answer) => return self.on_handled(answer),
        }
        Ok(())
    }

    /// Enters a deadline, or a cancellation if the delay is zero.
    pub fn on_stop(&mut self, id: u64, delay_ms: u64) {
        let at = self.clock + 1_000 * delay_ms;
        if let Some(account) = self.accounts.get_mut(&id) {
            let earliest = account.stops_at.map_or(at, |other| other.min(at));
            account.stops_at = Some(earliest);
        }
    }

    pub fn is_stopped(&self, id: u64) -> bool {
        self.accounts[&id].stops_at.is_some_and(|at| at <= self.clock)
    }

    fn account(&mut self, id: u64) -> &mut Account {
        self.accounts.get_mut(&id).expect("the machine has sent the message")
    }

    /// Checks that a handler runs once and in its turn, and that its answer agrees with the provider's effects.
    fn on_handled(&mut self, answer: Answer) -> Result<(), Violation> {
        let id = answer.key.id;
        let Account { destination, order_key, .. } = *self.account(id);
        let before = order_key.and_then(|key| self.handled.insert((destination, key), id));
        let is_in_order = before.is_none_or(|before| before < id);
        require!(is_in_order, "handlers run in the order of sending", "message {id} follows {before:?}");
        let account = self.account(id);
        let earlier = account.answer.replace(answer.clone());
        require!(earlier.is_none(), "each answer is handled exactly once", "{answer:?} follows {earlier:?}");
        if destination == PROVIDER {
            require!(account.effects > 0 || !is_success(&answer), ONE_EFFECT, "nothing has led to {answer:?}");
            require!(account.effects == 0 || !account.is_void(), NO_EFFECT, "the machine is told {answer:?}");
        }
        Ok(())
    }

    /// Checks an answer for a service that records no attempts. The worker alone vouches for it, and only until now.
    pub fn on_remembered_answer(&mut self, answer: &Answer) -> Result<(), Violation> {
        let is_refusal = answer.result.is_ok() && !is_success(answer);
        require!(!is_refusal || self.account(answer.key.id).effects == 0, NO_EFFECT, "a worker reports {answer:?}");
        Ok(())
    }

    /// Enters a request that a worker makes now.
    pub fn on_attempt(&mut self, id: u64, permit: Permit) -> Result<(), Violation> {
        let account = self.account(id);
        if permit == Permit::None {
            account.was_sent_unasked = true;
        }
        let is_late = matches!(permit, Permit::Granted { was_stopped: true, .. });
        require!(!is_late, "no attempt begins after a stop", "a worker sends message {id}");
        Ok(())
    }

    /// Enters an effect at the provider. `is_awaited` says that the service has promised to wait for this attempt.
    pub fn on_effect(&mut self, id: u64, permit: Permit, is_awaited: bool) -> Result<(), Violation> {
        let account = self.account(id);
        account.effects += 1;
        let Account { effects, answer, .. } = &*account;
        // A worker of an earlier release may send a message after the provider has forgotten its key. If that worker
        // came first, the service cannot know how old the key is.
        let is_excused = permit == Permit::None || account.has_unknown_attempts();
        require!(*effects == 1 || is_excused, ONE_EFFECT, "the provider executes message {id} again");
        require!(!account.is_void(), NO_EFFECT, "the provider executes a message after {answer:?}");
        // The handler of a failure may send a refund, which must not overtake the charge.
        let is_overtaken = is_awaited && answer.as_ref().is_some_and(|answer| answer.details.is_some());
        require!(!is_overtaken, "a failure waits for running attempts", "the provider acts after {answer:?}");
        Ok(())
    }
}
