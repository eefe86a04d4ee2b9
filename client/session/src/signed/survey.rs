//! Asks all replicas for their membership changes, so that the fastest one cannot hide them.
//!
//! A new or idle session accepts no receipt until a survey has ended. Its requests do not wait, so the survey normally
//! costs no time. A busy session repeats the survey in the background. It then skips the replicas that *announce* their
//! epochs and have announced nothing new, because it knows their answers. Otherwise the questions of a few hundred
//! sessions would cost as much as their requests. After an idle period, an announcement may still be unread, so the
//! session asks everyone.
//!
//! A survey cannot require a fixed number of answers. The session does not know the current f, and any number of its
//! endpoints may have been removed. It therefore waits for all of them, up to a time limit.
//!
//! Each replica is asked from the *settled* epoch, and not from the newest one. A quorum of old keys could otherwise
//! invent a longer history, which the correct replicas would never get to contradict. For the same reason, a busy
//! session that learns of a change starts a full survey, and waits for it like a new session.
//!
//! For example, a new session has four endpoints:
//!
//! | Time | Event | The survey |
//! |---|---|---|
//! | 0 ms | The session asks all four | Would wait until 2,000 ms |
//! | 10 ms | Three have answered that they know no change | Waits until 500 ms, because at most a third is missing |
//! | 500 ms | The fourth is still silent | Ends. It is current until 2,500 ms, and the next is due at 1,500 ms |

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_proof::{Encoding, EpochChange, History, ProofError};
use lockstep_types::Epoch;

use super::{FrameNumber, InvalidReceipt, SignedAction, SignedSession};
use crate::{Micros, Target};

/// The pause between two surveys of a busy session.
const SURVEY_PAUSE: Micros = 1_000_000;
/// How long a busy session relies on announcements before it asks every replica again. They can wait behind large
/// receipts, and a proxy can keep the stream of a frozen replica open.
const FULL_SURVEY_PAUSE: Micros = 10_000_000;
/// The time after a survey for which its result counts as current.
const SURVEY_LIFETIME: Micros = 2_000_000;
/// How long a survey waits for the last third of the configured endpoints, all of which may be faulty.
const WAIT_FOR_FEW: Micros = 500_000;
/// How long it waits if more are missing.
const WAIT_FOR_MANY: Micros = 2_000_000;
/// The time after which an unanswered question is repeated. Until then, later surveys do not wait for it again.
const QUESTION_TIMEOUT: Micros = 5_000_000;

/// What the session has asked, and how recent its knowledge is.
#[derive(Debug)]
pub(super) struct Survey {
    questions: BTreeMap<Target, Question>,
    /// The highest epoch that each replica has announced on its current connection.
    announced: BTreeMap<Target, Epoch>,
    /// The number of configured endpoints that are being tried for the first time.
    untried: usize,
    /// Set while a survey runs: its start, or the last time at which it found a new change.
    since: Option<Micros>,
    due_at: Micros,
    /// The time from which a survey skips no replica.
    full_at: Micros,
    current_until: Micros,
    /// The newest epoch that the session was given, or that it knew while its knowledge was current.
    settled: Epoch,
    fork: Option<ProofError>,
}

/// An unanswered request for the changes from `epoch` on.
#[derive(Clone, Copy, Debug)]
struct Question {
    number: FrameNumber,
    epoch: Epoch,
    /// The time from which the wait for the answer is measured.
    since: Micros,
}

/// The kind of a replica's answer.
#[derive(Debug)]
pub(super) enum Page {
    /// It has valid changes, and more may follow.
    More,
    /// The replica knows no further change.
    Last,
    Invalid(InvalidReceipt),
    /// There is no usable answer, but the replica may be correct.
    Missing,
}

impl Survey {
    pub fn new(settled: Epoch) -> Self {
        Survey {
            questions: BTreeMap::new(),
            announced: BTreeMap::new(),
            untried: 0,
            since: None,
            due_at: 0,
            full_at: 0,
            current_until: 0,
            settled,
            fork: None,
        }
    }

    /// Returns true if the replicas have recently had the chance to prove a later epoch.
    pub fn is_current(&self, now: Micros) -> bool {
        now < self.current_until && self.fork.is_none()
    }

    pub fn fork(&self) -> Option<ProofError> {
        self.fork
    }

    /// Forgets what belongs to a connection.
    pub fn forget(&mut self, target: Target) {
        self.questions.remove(&target);
        self.announced.remove(&target);
    }
}

impl SignedSession {
    /// States how many configured endpoints are not targets yet, because their first connection is under way.
    pub fn set_untried(&mut self, count: usize) {
        self.survey.untried = count;
    }

    /// Returns the history, unless an endpoint may still contradict it. Only such a history may be stored.
    pub fn settled_history(&self) -> Option<&History> {
        let is_settled = self.survey.settled == self.history.newest().epoch() && self.survey.fork.is_none();
        if is_settled { Some(&self.history) } else { None }
    }

    pub(super) fn start_survey_if_due(&mut self, now: Micros) {
        if self.survey.since.is_some() || now < self.survey.due_at {
            return;
        }
        self.survey.since = Some(now);
        let is_current = self.survey.is_current(now);
        if is_current {
            // A busy session goes on accepting receipts while this survey runs.
            self.survey.current_until = now + WAIT_FOR_MANY;
        }
        if !is_current || now >= self.survey.full_at {
            self.survey.full_at = now + FULL_SURVEY_PAUSE;
            return self.on_targets(now, &[]);
        }

        // A replica that announces its epochs, and has announced nothing new, has nothing to add.
        let without_news = self.survey.announced.iter().filter(|(_, epoch)| **epoch <= self.survey.settled);
        let without_news: Vec<Target> = without_news.map(|(target, _)| *target).collect();
        self.on_targets(now, &without_news);
        self.end_survey_if_due(now);
    }

    /// Asks a replica at once if the last survey may have skipped it. Further announcements cause no further questions.
    pub(super) fn on_announced(&mut self, now: Micros, target: Target, epoch: Epoch) {
        let highest = self.survey.announced.entry(target).or_insert(epoch);
        let is_news = *highest <= self.survey.settled && self.survey.settled < epoch;
        *highest = epoch.max(*highest);
        if is_news && self.survey.is_current(now) {
            self.ask(now, target, now);
        }
    }

    /// Includes the targets in a running survey, except the `covered` ones. They do not prolong it.
    pub(super) fn on_targets(&mut self, now: Micros, covered: &[Target]) {
        self.survey.questions.retain(|target, _| self.targets.contains(target));
        self.survey.announced.retain(|target, _| self.targets.contains(target));
        let Some(since) = self.survey.since else { return };
        for target in self.targets.clone().into_iter().filter(|target| !covered.contains(target)) {
            self.ask(now, target, since);
        }
    }

    /// Returns the time at which the running survey stops waiting.
    pub(super) fn survey_deadline(&self) -> Option<Micros> {
        let Survey { questions, untried, since, .. } = &self.survey;
        let since = (*since)?;
        let configured = || self.targets.iter().filter(|target| !self.suggested.contains(target));
        let missing = untried + configured().filter(|target| questions.contains_key(target)).count();
        let total = untried + configured().count();
        let wait = if 3 * missing <= total { WAIT_FOR_FEW } else { WAIT_FOR_MANY };

        // An untried endpoint has no question yet, so its wait starts with the survey.
        if *untried > 0 {
            return Some(since + wait);
        }
        // A question from an earlier survey keeps its start, so that this one does not wait for it again.
        let latest_start = questions.values().map(|question| question.since.min(since)).max();
        match latest_start {
            Some(start) => Some(start + wait),
            // Nobody owes an answer.
            None => Some(since),
        }
    }

    pub(super) fn end_survey_if_due(&mut self, now: Micros) {
        let is_over = self.survey_deadline().is_some_and(|deadline| now >= deadline);
        if is_over && let Some(since) = self.survey.since.take() {
            // The session may have been idle or suspended since then.
            let ended = now.min(since + WAIT_FOR_MANY);
            self.survey.due_at = ended + SURVEY_PAUSE;
            self.survey.current_until = ended + SURVEY_LIFETIME;
        }
        if self.survey.is_current(now) {
            self.survey.settled = self.history.newest().epoch();
        }
    }

    /// Asks a replica for its changes, unless it still owes an answer.
    pub(super) fn ask(&mut self, now: Micros, target: Target, since: Micros) {
        let question = self.survey.questions.get(&target);
        let owes_answer = question.is_some_and(|question| now < question.since + QUESTION_TIMEOUT);
        if !owes_answer {
            self.ask_from(target, self.survey.settled, since);
        }
    }

    fn ask_from(&mut self, target: Target, epoch: Epoch, since: Micros) {
        let number = self.next_number();
        self.survey.questions.insert(target, Question { number, epoch, since });
        self.out.push(SignedAction::FetchEpochs { target, number, epoch });
    }

    pub(super) fn on_epochs(&mut self, now: Micros, target: Target, number: FrameNumber, changes: Option<Vec<Bytes>>) {
        self.end_survey_if_due(now);
        let Some(&question) = self.survey.questions.get(&target) else { return };
        if question.number != number {
            return;
        }
        self.survey.questions.remove(&target);
        let known = self.history.newest().epoch();
        let page = match changes.map(|changes| self.learn(question.epoch, changes)) {
            Some(Ok(next)) if next == question.epoch => Page::Last,
            Some(Ok(next)) => {
                // A long history gets the time that it needs, but repeating known changes gains a replica none.
                let has_new_changes = next > known;
                if has_new_changes && self.survey.since.is_some() {
                    self.survey.since = Some(now);
                }
                let since = if has_new_changes { now } else { question.since };
                self.ask_from(target, next, since);
                Page::More
            }
            Some(Err(InvalidReceipt::Proof(fork @ ProofError::Fork { .. }))) => {
                self.survey.fork = Some(fork);
                Page::Missing
            }
            Some(Err(error)) => Page::Invalid(error),
            None => Page::Missing,
        };
        if self.history.newest().epoch() > known && self.survey.is_current(now) {
            // The other replicas have had no chance to contradict the change.
            self.survey.since = Some(now);
            self.survey.current_until = 0;
            self.on_targets(now, &[target]);
        }
        self.resume(now, target, number, page);
    }

    /// Verifies a page that starts at the epoch `from`. Returns the epoch after it.
    fn learn(&mut self, from: Epoch, changes: Vec<Bytes>) -> Result<Epoch, InvalidReceipt> {
        let page = changes.into_iter().map(EpochChange::decode).collect::<Result<_, _>>()?;
        Ok(self.history.learn_page(self.service, &*self.verifier, from, page)?)
    }
}
