//! The signed ballots of one height. They supply certificates, retransmissions and evidence.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_proof::{Ballot, Certificate, Evidence, SignedBallot, Step};
use lockstep_types::{Configuration, Digest, Slot};

/// The first ballot that each voter was seen to sign in each round and step.
#[derive(Debug, Default)]
pub(crate) struct Ballots {
    first: BTreeMap<(u32, Step, Slot), SignedBallot>,
    /// The polkas (quorums of prevotes for a block) that peers have sent. A round has at most one.
    polkas: BTreeMap<u32, Certificate>,
}

impl Ballots {
    pub fn get(&self, round: u32, step: Step, voter: Slot) -> Option<&SignedBallot> {
        self.first.get(&(round, step, voter))
    }

    /// Stores a ballot, unless the voter already has one for that step.
    pub fn insert(&mut self, voter: Slot, signed: SignedBallot) {
        self.first.entry((signed.ballot.round, signed.ballot.step, voter)).or_insert(signed);
    }

    /// Returns evidence if `signed` contradicts a stored ballot.
    pub fn conflict(&self, signed: SignedBallot) -> Option<Evidence> {
        let Ballot { round, step, .. } = signed.ballot;
        self.of_step(round, step).find_map(|(_, first)| Evidence::new(*first, signed).ok())
    }

    pub fn of_step(&self, round: u32, step: Step) -> impl Iterator<Item = (Slot, &SignedBallot)> {
        let range = (round, step, Slot::new(0))..=(round, step, Slot::new(u32::MAX));
        self.first.range(range).map(|((_, _, voter), signed)| (*voter, signed))
    }

    /// Iterates over the prevotes and then the precommits of a round.
    pub fn votes(&self, round: u32) -> impl Iterator<Item = (Slot, &SignedBallot)> {
        self.of_step(round, Step::Prevote).chain(self.of_step(round, Step::Precommit))
    }

    /// Returns the number of voters that have voted in a round.
    pub fn turnout(&self, round: u32) -> usize {
        self.votes(round).map(|(voter, _)| voter).collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of votes for `block` in one step.
    pub fn count(&self, round: u32, step: Step, block: Option<Digest>) -> usize {
        self.of_step(round, step).filter(|(_, signed)| signed.ballot.block == block).count()
    }

    /// Returns true if a peer has sent the polka of a round.
    pub fn has_received_polka(&self, round: u32) -> bool {
        self.polkas.contains_key(&round)
    }

    pub fn insert_polka(&mut self, polka: Certificate) {
        self.polkas.insert(polka.ballot.round, polka);
    }

    /// Returns a certificate for `ballot`, if a quorum has signed it.
    pub fn certificate(&self, ballot: Ballot, configuration: &Configuration) -> Option<Certificate> {
        if let Some(polka) = self.polkas.get(&ballot.round)
            && polka.ballot == ballot
        {
            return Some(polka.clone());
        }
        let matching = self.of_step(ballot.round, ballot.step).filter(|(_, signed)| signed.ballot == ballot);
        let signatures = matching.map(|(_, signed)| signed.signature).collect();
        Certificate::assemble(ballot, signatures, configuration)
    }
}
