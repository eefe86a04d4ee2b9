//! Asks the peers for damaged pieces, which are blocks or chunks, by their digests.
//!
//! Any peer may have the one intact copy, whatever its role and its health, and the digest verifies what it sends. So
//! the search needs no quorum and no announcement. For each piece it asks one peer after the other. When all have
//! refused or stayed silent, that *round* has failed, and the next one starts after a pause.
//!
//! ```text
//! time     event            peers   step
//!   0 ms                    A B     Ask A.
//! 250 ms   A stays silent   B A     Ask B.
//! 260 ms   B refuses        B A     The round has failed. Pause for 250 ms.
//! 510 ms                    B A     Ask B, which has 500 ms in this round.
//! ```
//!
//! The search performs no I/O. Its owner sends the requests and verifies the replies.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_consensus::Moment;
use lockstep_types::{Digest, Slot};

use crate::output::NEVER;

/// The most pieces that are requested or being written at a time. A slow disk therefore slows the search down.
pub(crate) const IN_FLIGHT: usize = 4;
/// The microseconds that a peer has for its reply, and the pause after a round. Both double with each failed round,
/// because a reply on a slow link may always have been late.
const TIMEOUT: u64 = 250_000;
/// The number of these doublings.
const DOUBLINGS_MAX: u32 = 5;

/// The search for a set of pieces.
#[derive(Debug)]
pub(crate) struct Search {
    /// The peers in the order in which they are asked: the last source first, and silent ones last.
    peers: VecDeque<Slot>,
    pieces: BTreeMap<Digest, Attempt>,
    /// The pieces that have arrived and are being written.
    storing: BTreeSet<Digest>,
    due_at: Moment,
    /// The microseconds that the network currently adds to each timeout.
    pub network_delay: u64,
}

/// The search for one piece.
#[derive(Debug, Default)]
struct Attempt {
    /// The peers that this round has asked.
    asked: BTreeSet<Slot>,
    /// The peer whose reply is outstanding.
    waits_for: Option<Slot>,
    /// The end of that peer's time, or else of the pause.
    until: Moment,
    failed_rounds: u32,
}

impl Attempt {
    fn timeout(&self) -> u64 {
        TIMEOUT << self.failed_rounds.min(DOUBLINGS_MAX)
    }
}

/// What a search wants its owner to do.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Steps {
    /// The requests to send.
    pub requests: Vec<(Slot, Digest)>,
    /// The pieces for which a round has just failed.
    pub not_found: Vec<Digest>,
}

impl Default for Search {
    fn default() -> Self {
        Search {
            peers: VecDeque::new(),
            pieces: BTreeMap::new(),
            storing: BTreeSet::new(),
            due_at: NEVER,
            network_delay: 0,
        }
    }
}

impl Search {
    pub fn deadline(&self) -> Moment {
        self.due_at
    }

    /// Makes the next poll due at once, because the wanted pieces may have changed.
    pub fn wake(&mut self) {
        self.due_at = Moment::default();
    }

    /// Returns whether the search wants this piece. It takes a late reply too, if the disk has a place for it.
    pub fn wants(&self, piece: Digest) -> bool {
        let Some(attempt) = self.pieces.get(&piece) else { return false };
        attempt.waits_for.is_some() || self.storing.len() < IN_FLIGHT
    }

    /// Returns the peers that are connected, and perhaps other members.
    pub fn peers(&self) -> impl Iterator<Item = Slot> {
        self.peers.iter().copied()
    }

    /// Returns whether all peers have been asked for some piece in vain.
    pub fn has_failed(&self) -> bool {
        self.pieces.values().any(|attempt| attempt.failed_rounds > 0)
    }

    /// Returns whether all peers have been asked for this piece in vain.
    pub fn has_failed_for(&self, piece: Digest) -> bool {
        self.pieces.get(&piece).is_some_and(|attempt| attempt.failed_rounds > 0)
    }

    /// Asks a peer that has connected before all others. It may have restarted, or be a member that a chain without the
    /// lost blocks does not show.
    pub fn on_connected(&mut self, peer: Slot) {
        self.prefer(peer);
        for attempt in self.pieces.values_mut() {
            attempt.asked.remove(&peer);
            // A request from before the connection may be lost.
            if attempt.waits_for.is_none_or(|awaited| awaited == peer) {
                attempt.waits_for = None;
                attempt.until = Moment::default();
                self.due_at = Moment::default();
            }
        }
    }

    /// Forgets a peer until it connects again, unless it is a member.
    pub fn on_disconnected(&mut self, peer: Slot) {
        self.peers.retain(|other| *other != peer);
    }

    /// Takes a piece that `from` has supplied. The owner must write it, and then call [`Self::on_stored`].
    pub fn on_found(&mut self, from: Slot, piece: Digest) {
        self.prefer(from);
        self.pieces.remove(&piece);
        self.storing.insert(piece);
    }

    /// Moves on from a peer that has no intact copy of a piece.
    pub fn on_refusal(&mut self, from: Slot, piece: Digest) {
        if let Some(attempt) = self.pieces.get_mut(&piece)
            && attempt.waits_for == Some(from)
        {
            attempt.waits_for = None;
            attempt.until = Moment::default();
            self.wake();
        }
    }

    /// Ends the search for a piece. If the disk has refused it, the search starts again after a long pause.
    pub fn on_stored(&mut self, now: Moment, piece: Digest, is_durable: bool) {
        self.storing.remove(&piece);
        if !is_durable {
            let mut attempt = Attempt { failed_rounds: DOUBLINGS_MAX, ..Attempt::default() };
            attempt.until = now.plus(attempt.timeout());
            self.pieces.insert(piece, attempt);
        }
        self.wake();
    }

    fn prefer(&mut self, peer: Slot) {
        self.peers.retain(|other| *other != peer);
        self.peers.push_front(peer);
    }

    /// Advances the search for the `wanted` pieces, and ends it for all others. `members` are the other members.
    pub fn poll(&mut self, now: Moment, wanted: &BTreeSet<Digest>, members: BTreeSet<Slot>) -> Steps {
        self.pieces.retain(|piece, _| wanted.contains(piece));
        for piece in wanted.difference(&self.storing) {
            self.pieces.entry(*piece).or_default();
        }
        for member in members {
            if !self.peers.contains(&member) {
                self.peers.push_back(member);
            }
        }
        self.give_up_on_silent_peers(now);

        let mut steps = Steps::default();
        let requested = self.pieces.values().filter(|attempt| attempt.waits_for.is_some()).count();
        let mut in_flight = requested + self.storing.len();
        let is_due = |attempt: &Attempt| attempt.waits_for.is_none() && now >= attempt.until;
        let mut due: Vec<(&Digest, &mut Attempt)> =
            self.pieces.iter_mut().filter(|(_, attempt)| is_due(attempt)).collect();
        // The piece that has waited longest goes first, so that those without any copy cannot take all the turns.
        due.sort_by_key(|(_, attempt)| attempt.until);
        for (piece, attempt) in due {
            let Some(peer) = self.peers.iter().find(|peer| !attempt.asked.contains(peer)) else {
                // Every peer has been asked, so the round has failed.
                attempt.asked.clear();
                attempt.until = now.plus(attempt.timeout());
                attempt.failed_rounds = attempt.failed_rounds.saturating_add(1);
                steps.not_found.push(*piece);
                continue;
            };
            if in_flight < IN_FLIGHT {
                attempt.asked.insert(*peer);
                attempt.waits_for = Some(*peer);
                attempt.until = now.plus(attempt.timeout() + self.network_delay);
                in_flight += 1;
                steps.requests.push((*peer, *piece));
            }
        }

        // A piece that waits for a place has no timer of its own.
        let timers = self.pieces.values().map(|attempt| attempt.until).filter(|until| *until > now);
        self.due_at = timers.min().unwrap_or(NEVER);
        steps
    }

    /// Stops waiting for the replies that are overdue, and moves their peers to the end of the order.
    fn give_up_on_silent_peers(&mut self, now: Moment) {
        for attempt in self.pieces.values_mut().filter(|attempt| now >= attempt.until) {
            if let Some(silent) = attempt.waits_for.take()
                && let Some(position) = self.peers.iter().position(|peer| *peer == silent)
            {
                self.peers.remove(position);
                self.peers.push_back(silent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Slot = Slot::new(1);
    const B: Slot = Slot::new(2);

    fn poll(search: &mut Search, micros: u64, wanted: &[Digest]) -> Steps {
        search.poll(Moment::from_micros(micros), &wanted.iter().copied().collect(), [A, B].into())
    }

    #[test]
    fn asks_each_peer_once_in_a_round_and_silent_ones_last() {
        let mut search = Search::default();
        let piece = Digest::of(b"piece");
        assert_eq!(poll(&mut search, 0, &[piece]).requests, [(A, piece)]);
        assert_eq!(poll(&mut search, TIMEOUT, &[piece]).requests, [(B, piece)]);
        assert!(!search.has_failed());

        search.on_refusal(B, piece);
        assert_eq!(poll(&mut search, TIMEOUT + 1, &[piece]).not_found, [piece]);
        assert_eq!(search.deadline(), Moment::from_micros(2 * TIMEOUT + 1));
        assert_eq!(poll(&mut search, 2 * TIMEOUT + 1, &[piece]).requests, [(B, piece)]);
    }

    #[test]
    fn pieces_without_a_source_do_not_hold_up_the_others() {
        let mut search = Search::default();
        let pieces: Vec<Digest> = (0..20_u8).map(|number| Digest::of(&[number])).collect();
        let mut asked = BTreeSet::new();
        for _ in 0..2 * pieces.len() {
            let requests = poll(&mut search, 0, &pieces).requests;
            assert!(requests.len() <= IN_FLIGHT);
            for (peer, piece) in requests {
                asked.insert((peer, piece));
                search.on_refusal(peer, piece);
            }
        }
        assert_eq!(asked.len(), 2 * pieces.len());
    }

    #[test]
    fn silent_peer_does_not_keep_any_piece_from_its_turn() {
        let mut search = Search::default();
        let pieces: BTreeSet<Digest> = (0..40_u8).map(|number| Digest::of(&[number])).collect();
        let mut last_asked = BTreeMap::new();
        let mut now = Moment::default();
        let end = Moment::from_micros(400_000_000);
        while now < end {
            for (peer, piece) in search.poll(now, &pieces, [A, B].into()).requests {
                if peer == B {
                    last_asked.insert(piece, now);
                    search.on_refusal(peer, piece);
                }
            }
            now = now.max(search.deadline());
        }
        assert_eq!(last_asked.len(), pieces.len());
        assert!(last_asked.values().all(|asked| end.since(*asked) < 100_000_000), "{last_asked:?}");
    }

    #[test]
    fn pieces_that_wait_for_the_disk_hold_up_further_requests() {
        let mut search = Search::default();
        let pieces: Vec<Digest> = (0..20_u8).map(|number| Digest::of(&[number])).collect();
        let requests = poll(&mut search, 0, &pieces).requests;
        requests.iter().for_each(|(peer, piece)| search.on_found(*peer, *piece));
        assert_eq!(poll(&mut search, 1, &pieces).requests, []);
        search.on_stored(Moment::default(), requests[0].1, true);
        assert_eq!(poll(&mut search, 2, &pieces).requests.len(), 1);
    }

    #[test]
    fn peer_that_connects_is_asked_without_a_pause() {
        let mut search = Search::default();
        let piece = Digest::of(b"piece");
        search.on_stored(Moment::default(), piece, false);
        assert_eq!(poll(&mut search, 1, &[piece]), Steps::default());
        let newer_member = Slot::new(9);
        search.on_connected(newer_member);
        assert_eq!(poll(&mut search, 2, &[piece]).requests, [(newer_member, piece)]);
    }
}
