//! What an engine does about what it remembers: hears the others, tells them, meets them, and retires.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_consensus::{Input, Moment, Replica};
use lockstep_types::{ReplicaId, Slot};
use lockstep_wal::Disk;

use super::{Amnesia, Claim, Mark, Remembered, Witness};
use crate::engine::Engine;
use crate::message::PeerMessage;

/// Microseconds between two times that the others are told, if there is something new.
const TELL: u64 = 1_000_000;

/// Microseconds after which they are told again what they were told: a message may be lost.
const TELL_AGAIN: u64 = 5 * TELL;

/// Microseconds between two times that the rules are asked what they heard: a leader that steps down forgets it.
const HEAR: u64 = 50_000;

/// What this replica remembers, and what it said of that.
#[derive(Debug)]
pub(crate) struct Witnessing {
    pub witness: Witness,
    /// What the others were told last, and when.
    told: Vec<(ReplicaId, Remembered)>,
    told_at: Moment,
    tell_at: Moment,
    hear_at: Moment,
    /// The start of each that was met last: its messages come in.
    met: BTreeMap<ReplicaId, Claim>,
    /// Members of which that start counts no more: nothing that they say is believed.
    deaf_to: BTreeSet<Slot>,
    /// This replica forgot something itself.
    pub retired: Option<Amnesia>,
}

impl Witnessing {
    pub fn new(witness: Witness) -> Self {
        Witnessing {
            witness,
            told: Vec::new(),
            told_at: Moment::default(),
            tell_at: Moment::default(),
            hear_at: Moment::default(),
            met: BTreeMap::new(),
            deaf_to: BTreeSet::new(),
            retired: None,
        }
    }
}

impl<D: Disk> Engine<D> {
    /// What this replica says of itself when it meets another: the same from its start to its end.
    pub fn claim(&self) -> Claim {
        self.claim
    }

    /// How far this replica came, batches under way included.
    pub fn mark(&self) -> Mark {
        self.log.mark()
    }

    /// What is remembered of another replica.
    pub fn remembers(&self, replica: ReplicaId) -> Option<Remembered> {
        self.witnessing.witness.of(replica)
    }

    /// Another replica says who it is; before any message of that start of it is handed in.
    ///
    /// # Errors
    /// It forgot what it had promised, and must not be listened to.
    pub fn meet(&mut self, now: Moment, replica: ReplicaId, claim: Claim) -> Result<(), Amnesia> {
        self.hear_all(now);
        let met = self.witnessing.witness.meet(replica, claim);
        if met.is_ok() {
            self.witnessing.met.insert(replica, claim);
        }
        self.mind_deaf(now);
        // It may come from where nobody could tell it anything, and others may have met it who could not know.
        self.tell_soon(now);
        met
    }

    /// Tells all with the next poll, whether there is something new or not.
    fn tell_soon(&mut self, now: Moment) {
        self.witnessing.told.clear();
        self.witnessing.tell_at = now;
    }

    /// Whether nothing that this member says counts.
    pub(crate) fn is_deaf_to(&self, slot: Slot) -> bool {
        self.witnessing.deaf_to.contains(&slot)
    }

    /// What another replica remembers: of others, and of this one. Nobody remembers more of this one than it ever wrote, if
    /// it is what it takes itself for.
    pub(crate) fn on_remembered(&mut self, now: Moment, all: Vec<(ReplicaId, Remembered)>) {
        // What this replica heard last may speak against a start that the sender took for a good one; and who has just become a
        // member is known by the start that was met, whatever earlier one others tell of.
        self.hear_all(now);
        for (replica, known) in all {
            if replica == self.me {
                let ours = Remembered { claim: self.claim, heard: self.log.mark(), found_out: None };
                self.witnessing.retired = self.witnessing.retired.or(ours.contradicts(&known));
            } else if counted(&self.core).any(|(_, member)| member == replica) {
                self.witnessing.witness.learn(replica, known);
            }
        }
        self.mind_deaf(now);
    }

    /// Tells the others what is new, now and then: above all what this replica wrote itself, for nobody else hears what a
    /// leader acknowledges to itself.
    pub(crate) fn drive_witness(&mut self, now: Moment) {
        if now >= self.witnessing.hear_at {
            self.witnessing.hear_at = now.plus(HEAR);
            self.hear_all(now);
        }
        if now < self.witnessing.tell_at {
            return;
        }
        self.witnessing.tell_at = now.plus(TELL);
        let counted: BTreeSet<ReplicaId> = counted(&self.core).map(|(_, replica)| replica).collect();
        self.witnessing.witness.retain(|replica| counted.contains(&replica));
        let own = Remembered { claim: self.claim, heard: self.log.durable_mark(), found_out: None };
        let all: Vec<_> = [(self.me, own)].into_iter().chain(self.witnessing.witness.all()).collect();
        if all == self.witnessing.told && now < self.witnessing.told_at.plus(TELL_AGAIN) {
            return;
        }
        for to in others(&self.core).map(|(slot, _)| slot).collect::<BTreeSet<_>>() {
            self.send(to, PeerMessage::Remembered(all.clone()));
        }
        self.witnessing.told = all;
        self.witnessing.told_at = now;
    }

    /// When the others are told next.
    pub(crate) fn tell_at(&self) -> Moment {
        self.witnessing.tell_at
    }

    /// What the others acknowledged and promised to this replica, in the starts of them that it met.
    fn hear_all(&mut self, now: Moment) {
        for (slot, replica) in others(&self.core) {
            let Some(claim) = self.witnessing.met.get(&replica).copied() else { continue };
            if self.is_deaf_to(slot) {
                continue;
            }
            let block = self.core.acknowledged(slot, now).and_then(|(height, _)| self.core.chain().at(height));
            let acknowledged = Mark { rank: block.map(|block| block.rank()).unwrap_or_default(), ..Mark::default() };
            let left = self.core.heard_timeout(slot).map(|(view, block)| Mark { rank: block.rank(), promised: view });
            let heard = acknowledged.max(left.unwrap_or_default());
            // Not of the start that was heard of last: that one may be an earlier one, if others are told late.
            self.witnessing.witness.learn(replica, Remembered { claim, heard, found_out: None });
        }
    }

    /// Listens no more to starts that were found out, or that later ones followed, nor believes what they said of leaving views.
    fn mind_deaf(&mut self, now: Moment) {
        let Witnessing { witness, met, .. } = &self.witnessing;
        let counts = |replica: ReplicaId| met.get(&replica).is_none_or(|claim| witness.believes(replica, claim.id()));
        let members = counted(&self.core);
        let deaf: BTreeSet<Slot> = members.filter(|(_, replica)| !counts(*replica)).map(|(slot, _)| slot).collect();
        let newly: Vec<Slot> = deaf.difference(&self.witnessing.deaf_to).copied().collect();
        self.witnessing.deaf_to = deaf;
        for slot in newly {
            let effects = self.core.step(now, Input::Forgot(slot));
            self.absorb(effects);
            self.tell_soon(now);
        }
    }
}

/// The members that may still count, each once: those of the newest configuration, and of the last one that is committed.
fn counted(core: &Replica) -> impl Iterator<Item = (Slot, ReplicaId)> {
    let (newest, committed) = (core.config(), core.membership().configuration);
    newest.members().chain(committed.members().filter(|(slot, _)| newest.member(*slot).is_none()))
}

/// The same without this replica.
fn others(core: &Replica) -> impl Iterator<Item = (Slot, ReplicaId)> {
    counted(core).filter(|(slot, _)| *slot != core.me())
}
