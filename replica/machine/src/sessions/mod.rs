//! The session table, which makes retries safe (`docs/internals/protocol.md#sessions`; Raft thesis §6.3).
//!
//! A client numbers the requests of its session. The table executes them in order and caches each reply until the
//! client acknowledges it, so a retry gets the first reply instead of being executed again.
//!
//! The table is replicated state. It changes only through commands in the log, and through eviction at the end of a
//! block. Eviction depends on the number of sessions and the size of their replies, never on a clock, so all replicas
//! evict the same sessions.

mod greed;
mod planted;
mod session;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use imbl::OrdMap;
use lockstep_types::limits::SESSION_WINDOW;
use lockstep_types::source::Source;
use lockstep_types::{FeatureLevel, Height, Invalid, Outcome, SessionId};

use greed::Greedy;
use planted::inject;
pub(crate) use session::{Answer, Reply, Session};

/// The position of a command in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub height: Height,
    pub index: u32,
}

impl Position {
    /// Returns the id of a session opened at this position.
    fn session(self) -> SessionId {
        SessionId { height: self.height, index: self.index }
    }
}

/// The session table's decision about a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The request must be executed, at the batch index that the caller passed.
    Execute,
    /// The table has decided the outcome: an error, an opened or closed session, or a cancellation.
    Decided(Outcome),
    /// The request was executed or cancelled earlier, with this outcome.
    Cached(Outcome),
    /// The request duplicates the one at this batch index, and gets the same reply
    /// (counterexample "duplicate-in-block").
    DuplicateInBatch(usize),
}

impl Verdict {
    /// Returns the batch index whose reply this verdict repeats.
    pub fn batch_index(&self) -> Option<usize> {
        match self {
            Verdict::DuplicateInBatch(batch_index) => Some(*batch_index),
            Verdict::Execute | Verdict::Decided(_) | Verdict::Cached(_) => None,
        }
    }
}

/// The open sessions and their limits. A clone takes constant time, and sessions are copied on write.
///
/// `by_nonce` indexes exactly the sessions in `live`, and `reply_bytes` is the total size of their cached replies.
/// Between blocks, no answer is [`Answer::Running`].
#[derive(Clone, Debug)]
pub(crate) struct Sessions {
    sessions_max: u32,
    reply_bytes_max: u64,
    live: OrdMap<SessionId, Arc<Session>>,
    by_nonce: OrdMap<[u8; 16], SessionId>,
    reply_bytes: u64,
}

impl Sessions {
    pub fn new(sessions_max: u32, reply_bytes_max: u64) -> Self {
        Sessions { sessions_max, reply_bytes_max, live: OrdMap::new(), by_nonce: OrdMap::new(), reply_bytes: 0 }
    }

    /// Opens a session, or returns the one that this nonce has already opened, so that retries create no orphans.
    /// Opening does not count as use for eviction.
    pub fn open(&mut self, at: Position, nonce: [u8; 16]) -> Outcome {
        let session = *self.by_nonce.entry(nonce).or_insert(at.session());
        self.live.entry(session).or_insert_with(|| Arc::new(Session::new(nonce, 0, None)));
        Outcome::SessionOpened { session }
    }

    /// Notes the source of a live session. The system store has it too, and that is what a snapshot holds.
    pub fn set_source(&mut self, session: SessionId, source: Source) {
        if let Some(live) = self.live.get_mut(&session) {
            Arc::make_mut(live).source = Some(source);
        }
    }

    /// Returns true if opening would evict a session, although the client has not `seen` the blocks in which the recent
    /// sessions were opened. Such an open may be a replay, and enough of those would evict a session before its first
    /// use.
    pub fn is_stale_open(&self, nonce: &[u8; 16], seen: Height) -> bool {
        if !self.is_full() || self.by_nonce.contains_key(nonce) {
            return false;
        }
        // Ids ascend with the log, so the recent sessions are the last ones.
        let oldest_recent = self.live.keys().nth_back(self.newcomers_max().saturating_sub(1));
        oldest_recent.is_some_and(|session| seen < session.height)
    }

    /// Returns the nonce with which a live session was opened.
    pub fn nonce(&self, session: SessionId) -> Option<&[u8; 16]> {
        self.live.get(&session).map(|live| &live.nonce)
    }

    /// Closes a session. Closing one that has already ended succeeds too.
    pub fn close(&mut self, at: Position, session: SessionId) -> Outcome {
        let was_live = self.remove(session);
        let may_have_existed = session <= at.session();
        if was_live || may_have_existed {
            Outcome::SessionClosed
        } else {
            Outcome::Invalid { reason: Invalid::UnknownSession }
        }
    }

    /// Decides whether a request is new, a retry or invalid. `batch_index` is the index that it would get in the batch.
    pub fn execute(
        &mut self,
        at: Position,
        session: SessionId,
        sequence: u64,
        acknowledged: u64,
        batch_index: usize,
    ) -> Verdict {
        if acknowledged >= sequence {
            return Verdict::Decided(Outcome::Invalid { reason: Invalid::Sequence });
        }
        let Some(live) = self.live.get_mut(&session).map(Arc::make_mut) else {
            return Verdict::Decided(missing_session(at, session));
        };
        if let Err(refusal) = live.check(sequence, acknowledged) {
            return Verdict::Decided(refusal);
        }

        live.last_use = Some(at);
        inject!(planted!("retry-executed"), return_if_some(planted::execute_again(live, sequence, batch_index)));
        let verdict = match live.answer(sequence) {
            Some(answer) => answer.retry_verdict(),
            None => {
                live.answers.push_back(Answer::Running(batch_index));
                Verdict::Execute
            }
        };
        self.reply_bytes -= live.acknowledge(acknowledged);
        verdict
    }

    /// Returns the outcome of a request if it has one, and otherwise cancels it (counterexample "abandoned-request").
    pub fn resolve(&mut self, at: Position, session: SessionId, sequence: u64) -> Verdict {
        if sequence == 0 {
            return Verdict::Decided(Outcome::Invalid { reason: Invalid::Sequence });
        }
        let Some(live) = self.live.get_mut(&session).map(Arc::make_mut) else {
            return Verdict::Decided(missing_session(at, session));
        };
        if let Err(refusal) = live.check_order(sequence) {
            return Verdict::Decided(refusal);
        }
        inject!(planted!("cancel-not-kept"), return_if_some(planted::cancel_unrecorded(live, sequence)));
        live.last_use = Some(at);
        match live.answer(sequence) {
            Some(answer) => answer.retry_verdict(),
            None => {
                live.answers.push_back(Answer::Cancelled);
                // A client uses a sequence number only within its window, so it must have the replies that are a window
                // below. The request that acknowledged them may be the one that was lost. Rejecting the resolve instead
                // would block the session permanently.
                self.reply_bytes -= live.acknowledge(sequence.saturating_sub(SESSION_WINDOW));
                Verdict::Decided(Outcome::Cancelled)
            }
        }
    }

    /// Caches the replies of the requests executed in this block. It skips requests that a later command of the block
    /// acknowledged, or whose session was closed.
    pub fn record<'a>(&mut self, executed: &[(SessionId, u64)], replies: impl IntoIterator<Item = &'a Outcome>) {
        let mut replies = replies.into_iter();
        // The requests of a busy client are adjacent, so look up its session once for each run.
        for run in executed.chunk_by(|(one, _), (other, _)| one == other) {
            let replies = replies.by_ref().take(run.len());
            let (session, _) = &run[0];
            let Some(live) = self.live.get_mut(session).map(Arc::make_mut) else {
                // Skip the replies of the closed session, so that the next run gets its own.
                replies.for_each(drop);
                continue;
            };
            for ((_, sequence), reply) in run.iter().zip(replies) {
                let Some(answer) = live.answer_mut(*sequence) else { continue };
                assert!(matches!(answer, Answer::Running(_)), "{session}/{sequence} is answered twice");
                *answer = Answer::of(reply);
                let bytes = answer.bytes();
                live.reply_bytes += bytes;
                self.reply_bytes += bytes;
            }
        }
    }

    /// Evicts sessions until the limits hold, and returns them in order. It runs at the end of a block.
    ///
    /// - If there are too many sessions, it evicts the oldest unused ones while there are more than
    ///   [`Sessions::newcomers_max`] of them, and then the least recently used.
    /// - If the cached replies are too large, it evicts the least recently used. Unused sessions have no replies.
    ///
    /// In both cases, the sessions of a source that holds more than half of the table go first. From
    /// [`FeatureLevel::NEWCOMERS`] on, an unused session counts only against the other unused ones. `table_bytes` is a
    /// further limit on the cached replies.
    pub fn evict(&mut self, table_bytes: u64, level: FeatureLevel) -> Vec<SessionId> {
        let mut victims = Vec::new();
        let reply_bytes_max = self.reply_bytes_max.min(table_bytes);
        if !self.too_many() && self.reply_bytes <= reply_bytes_max {
            return victims;
        }

        // Sort the sessions only when a limit is exceeded. Maintaining an LRU order would slow down every request.
        // Both heaps yield the lowest rank first, and within a rank the oldest session or the oldest use.
        let greedy = self.greedy(reply_bytes_max);
        // If the whole table counted, another client's abandoned newcomers would stay for ever, while each new session
        // of a large client would be evicted before its first request.
        let greedy_newcomers = (level >= FeatureLevel::NEWCOMERS).then(|| self.greedy_among_newcomers());
        let greedy_newcomers = greedy_newcomers.as_ref().unwrap_or(&greedy);
        let mut newcomers = BinaryHeap::new();
        let mut used = BinaryHeap::with_capacity(self.live.len());
        for (session, live) in &self.live {
            match live.last_use {
                None => newcomers.push(Reverse((greedy_newcomers.eviction_rank(live.source), *session))),
                Some(last_use) => used.push(Reverse(((greedy.eviction_rank(live.source), last_use), *session))),
            }
        }

        while self.too_many() {
            let evicts_newcomer = newcomers.len() > self.newcomers_max() || used.is_empty();
            let victim = if evicts_newcomer {
                newcomers.pop().map(|Reverse((_, session))| session)
            } else {
                used.pop().map(|Reverse((_, session))| session)
            };
            let victim = victim.expect("every live session is a newcomer or used");
            self.remove(victim);
            victims.push(victim);
        }
        while self.reply_bytes > reply_bytes_max {
            let Reverse((_, victim)) = used.pop().expect("a cached reply belongs to a used session");
            self.remove(victim);
            victims.push(victim);
        }
        victims
    }

    /// Returns the clients that hold more than half of the limit that is exceeded.
    fn greedy(&self, reply_bytes_max: u64) -> Greedy {
        let counts_sessions = self.too_many();
        let limit = if counts_sessions { self.sessions_max.into() } else { reply_bytes_max };
        let holdings = self.live.values().filter_map(|live| {
            let amount = if counts_sessions { 1 } else { live.reply_bytes };
            Some((live.source?, amount))
        });
        Greedy::among(holdings.collect(), limit)
    }

    /// Returns the client that holds more than half of the unused sessions, if there is one.
    fn greedy_among_newcomers(&self) -> Greedy {
        let newcomers: Vec<&Arc<Session>> = self.live.values().filter(|live| live.last_use.is_none()).collect();
        let holdings = newcomers.iter().filter_map(|live| Some((live.source?, 1)));
        Greedy::among(holdings.collect(), newcomers.len() as u64)
    }

    /// Returns true if the next new session evicts another.
    pub fn is_full(&self) -> bool {
        self.live.len() as u64 >= u64::from(self.sessions_max)
    }

    /// Evicts all sessions, and returns them in order.
    pub fn evict_all(&mut self) -> Vec<SessionId> {
        let all = self.live.keys().copied().collect();
        *self = Sessions::new(self.sessions_max, self.reply_bytes_max);
        all
    }

    /// Returns the use of the limit that is closest to causing evictions.
    pub fn percent_used(&self, table_bytes: u64) -> u64 {
        let sessions_percent = self.live.len() as u64 * 100 / u64::from(self.sessions_max).max(1);
        let reply_bytes_max = self.reply_bytes_max.min(table_bytes);
        let replies_percent = self.reply_bytes * 100 / reply_bytes_max.max(1);
        sessions_percent.max(replies_percent)
    }

    fn too_many(&self) -> bool {
        self.live.len() as u64 > u64::from(self.sessions_max)
    }

    /// Returns the number of unused sessions that a full table keeps: an eighth of its capacity, and at least one.
    ///
    /// If it kept none, a table full of abandoned sessions would evict each new session before its first request. If it
    /// kept all, a flood of opens would evict the active clients (counterexample "session-storm").
    fn newcomers_max(&self) -> usize {
        let minimum = 1;
        inject!(planted!("newcomers-first"), minimum = 0);
        (self.sessions_max as usize / 8).max(minimum)
    }

    /// Removes a session and returns whether it existed.
    fn remove(&mut self, session: SessionId) -> bool {
        let Some(live) = self.live.remove(&session) else { return false };
        self.by_nonce.remove(&live.nonce);
        self.reply_bytes -= live.reply_bytes;
        true
    }

    /// Inserts a session from a snapshot. Returns false if its nonce is already in use, after which the table must be
    /// discarded.
    pub fn restore(&mut self, id: SessionId, mut session: Session) -> bool {
        session.reply_bytes = session.answers.iter().map(Answer::bytes).sum();
        inject!(planted!("replies-not-kept"), session = planted::without_replies(session));
        self.reply_bytes += session.reply_bytes;
        let unique = self.by_nonce.insert(session.nonce, id).is_none();
        self.live.insert(id, Arc::new(session));
        unique
    }

    /// Iterates over the sessions from `first` on, in id order.
    pub fn range(&self, first: SessionId) -> impl Iterator<Item = (SessionId, &Session)> {
        self.live.range(first..).map(|(id, session)| (*id, &**session))
    }

    /// Returns the number of open sessions.
    pub fn len(&self) -> usize {
        self.live.len()
    }

    /// Returns the total size of the cached replies.
    pub fn reply_bytes(&self) -> u64 {
        self.reply_bytes
    }
}

/// Returns the outcome for a session that is not in the table. An id at or before this position may have existed, and a
/// later one cannot have.
fn missing_session(at: Position, session: SessionId) -> Outcome {
    if session <= at.session() { Outcome::Evicted } else { Outcome::Invalid { reason: Invalid::UnknownSession } }
}
