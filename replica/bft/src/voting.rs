//! The voting on one height: checks proposals and votes, gives them to the driver, and acts on its outputs.
//!
//! A faulty peer can sign ballots for any round, so only those up to the next round reach the driver. Of later rounds,
//! each voter's highest is kept until f+1 voters are in the same one. Messages for later heights wait in `peers`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_consensus::Moment;
use lockstep_proof::{Ballot, Body, Certificate, CertifiedBlock, EpochChange, Evidence, SignedBallot, Step};
use lockstep_types::{Block, Configuration, Digest, Height, Slot};

use crate::ballots::Ballots;
use crate::driver::{Driver, Output};
use crate::journal::{Entry, Journal, Note};
use crate::pacemaker::Timers;
use crate::{Fault, Message, Proposal, Record, Replica};

/// The state of the height above the head of the chain.
#[derive(Debug)]
pub(crate) struct Voting {
    pub height: Height,
    pub driver: Driver,
    pub ballots: Ballots,
    pub journal: Journal,
    pub timers: Timers,
    /// The proposed blocks that may still be needed.
    pub candidates: BTreeMap<Digest, Candidate>,
    /// The round in which the driver has asked for a new block.
    pub builds_in: Option<u32>,
    /// Whether this replica has objected to a timestamp.
    pub has_refused_timestamp: bool,
    /// The outputs of the driver that have not been acted on.
    outputs: VecDeque<Output>,
    /// The proposals that the driver has received, by round.
    proposals: BTreeMap<u32, Vec<SignedBallot>>,
    /// Each peer's last proposal for a round that has not started here, or that waits for disk space or execution.
    early_proposals: BTreeMap<Slot, Box<Proposal>>,
    /// Each voter's votes in its highest round, if that is beyond the next one.
    early_votes: BTreeMap<(Slot, Step), SignedBallot>,
}

/// A proposed block.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub block: Block,
    pub body: Body,
    pub is_written: bool,
}

impl Candidate {
    pub fn mark_written(&mut self) -> Block {
        self.is_written = true;
        self.block.clone()
    }
}

impl Voting {
    /// Starts round 0.
    pub fn new(now: Moment, height: Height, configuration: &Configuration, me: Slot, proposer: Slot) -> Self {
        let mut driver = Driver::new(height, configuration, me);
        Voting {
            outputs: driver.start_round(0, proposer).into(),
            height,
            driver,
            ballots: Ballots::default(),
            journal: Journal::default(),
            timers: Timers::new(now),
            candidates: BTreeMap::new(),
            builds_in: None,
            has_refused_timestamp: false,
            proposals: BTreeMap::new(),
            early_proposals: BTreeMap::new(),
            early_votes: BTreeMap::new(),
        }
    }

    pub fn round(&self) -> u32 {
        self.driver.round()
    }

    /// Returns true if a proposal of the current round waits for disk space or execution.
    pub fn has_waiting_proposal(&self) -> bool {
        self.early_proposals.values().any(|proposal| proposal.signed.ballot.round == self.round())
    }

    /// Iterates over the proposals of a round that the driver has received.
    pub fn proposals(&self, round: u32) -> impl Iterator<Item = &SignedBallot> {
        self.proposals.get(&round).into_iter().flatten()
    }
}

// Messages.
impl Replica {
    /// Handles a proposal or votes of any height.
    pub(crate) fn on_voting_message(&mut self, from: Slot, height: Height, message: Message) -> Result<(), Fault> {
        let is_current = height == self.voting.height;
        if height > self.voting.height || (is_current && self.is_overloaded()) {
            return self.peers.defer(from, height, self.voting.height, message);
        }
        match message {
            Message::Proposal(proposal) if is_current => self.on_proposal(from, proposal),
            Message::Ballots(ballots) if is_current => self.on_ballots(from, &ballots),
            Message::Polka(polka) if is_current => self.on_polka(polka),
            // A ballot of a decided height can still expose a faulty signer.
            Message::Proposal(proposal) => {
                self.check_for_conflicts(from, proposal.signed);
                Ok(())
            }
            Message::Ballots(ballots) => {
                for signed in ballots {
                    self.check_for_conflicts(from, signed);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks a proposal of the current height and gives it to the driver, or keeps it until it can be handled.
    fn on_proposal(&mut self, from: Slot, proposal: Box<Proposal>) -> Result<(), Fault> {
        let signed = proposal.signed;
        let round = signed.ballot.round;
        let proposer = self.check_signer(&signed)?;
        self.check_for_conflicts(from, signed);
        if round > self.voting.round() {
            self.voting.early_proposals.insert(from, proposal);
            return Ok(());
        }

        // Of an equivocating proposer's further blocks, only one that a quorum has prevoted for can matter.
        let is_repeat = self.voting.proposals(round).any(|known| known.ballot.block == signed.ballot.block);
        let is_first = self.voting.proposals(round).next().is_none();
        let is_wanted = is_first || self.polka(round, signed.ballot.block).is_some();
        if is_repeat || !is_wanted {
            return Ok(());
        }
        if let Some(polka) = proposal.polka.clone() {
            self.on_polka(polka)?;
        }

        // A proposal that must wait for disk space or for execution is tried again at each poll.
        let has_polka = || proposal.polka.is_some() || self.polka(round, signed.ballot.block).is_some();
        let has_space = self.space.takes_block(&proposal.body, round) || (self.space.follows_quorum() && has_polka());
        if !has_space || self.awaits_mandate(&proposal.body.frames) {
            self.voting.early_proposals.insert(from, proposal);
            return Ok(());
        }

        // This replica rejects a block by letting the propose step time out, which makes the driver prevote nil.
        let Proposal { block, body, .. } = *proposal;
        let is_awaited = round == self.voting.round() && self.voting.driver.awaits_proposal();
        if let Err(fault) = self.check_block(&block, &body) {
            if is_awaited {
                self.feed(Entry::Timeout(round, Step::Propose));
            }
            return Err(fault);
        }
        // A block with a valid round is not new: a quorum has prevoted for it before.
        if is_awaited
            && signed.ballot.valid_round.is_none()
            && let Err(objection) = self.judge_new_block(proposer, round, &block, &body)
        {
            self.out.faults.push((proposer, objection));
            self.feed(Entry::Timeout(round, Step::Propose));
        }

        // The driver gets the block despite an objection, so that it can follow a quorum that accepts it.
        self.add_candidate(block, body);
        self.feed(Entry::Counted(signed));
        self.relay(from, proposer, signed);
        Ok(())
    }

    pub(crate) fn add_candidate(&mut self, block: Block, body: Body) {
        self.voting.candidates.entry(block.hash()).or_insert(Candidate { block, body, is_written: false });
    }

    /// Counts the votes among `ballots`, which all belong to one round of the current height.
    fn on_ballots(&mut self, from: Slot, ballots: &[SignedBallot]) -> Result<(), Fault> {
        let mut votes = Vec::with_capacity(ballots.len());
        for signed in ballots {
            votes.push((self.check_signer(signed)?, *signed));
        }
        for signed in ballots {
            self.check_for_conflicts(from, *signed);
        }
        // A proposal without its block serves only as evidence.
        votes.retain(|(_, signed)| signed.ballot.step != Step::Propose);

        // The votes of a distant round wait until they come from f+1 voters, of which at least one is correct.
        let round = ballots[0].ballot.round;
        if round > self.voting.round().saturating_add(1) {
            let early = &mut self.voting.early_votes;
            let stored = early.iter().filter(|(_, signed)| signed.ballot.round == round);
            votes.extend(stored.map(|((voter, _), signed)| (*voter, *signed)));
            let turnout = votes.iter().map(|(voter, _)| voter).collect::<BTreeSet<_>>().len();
            if turnout <= self.chain.newest().liars_max() {
                for (voter, signed) in votes {
                    let highest = early.entry((voter, signed.ballot.step)).or_insert(signed);
                    if round > highest.ballot.round {
                        *highest = signed;
                    }
                }
                return Ok(());
            }
        }

        for (voter, signed) in votes {
            if self.voting.ballots.get(signed.ballot.round, signed.ballot.step, voter).is_none() {
                self.relay(from, voter, signed);
            }
            self.count(voter, signed);
        }
        Ok(())
    }

    fn on_polka(&mut self, polka: Certificate) -> Result<(), Fault> {
        polka.check_signers(self.chain.newest()).map_err(|_| Fault::BadCertificate)?;
        if !self.voting.ballots.has_received_polka(polka.ballot.round) {
            for signed in polka.votes() {
                self.check_for_conflicts(self.me, signed);
            }
            self.feed(Entry::Polka(polka));
        }
        Ok(())
    }

    /// Returns the slot of a ballot's signer, if it may sign that ballot at the current height.
    fn check_signer(&self, signed: &SignedBallot) -> Result<Slot, Fault> {
        let voter = signed.signature.signer.voter_in(self.chain.newest()).map_err(|_| Fault::WrongSigner)?;
        let may_sign = signed.ballot.step != Step::Propose || voter == self.proposer(signed.ballot.round);
        if may_sign { Ok(voter) } else { Err(Fault::WrongSigner) }
    }

    /// Looks for signs of a faulty signer in a ballot of the current or the previous height. `from` is the peer that
    /// sent the ballot, or this replica if the ballot is part of a certificate.
    pub(crate) fn check_for_conflicts(&mut self, from: Slot, signed: SignedBallot) {
        let Ballot { height, round, step, block, .. } = signed.ballot;
        let is_current = height == self.voting.height;
        if is_current && signed.signature.signer == self.key && self.voting.journal.own(round, step) != Some(&signed) {
            // This replica has lost its journal, for example because its volume was restored from a copy.
            self.silent_through = self.silent_through.max(height);
        }

        let ballots = if is_current { &self.voting.ballots } else { &self.previous };
        let differs = |proposal: &SignedBallot| proposal.ballot.height == height && proposal.ballot.block != block;
        let other_proposal = ballots.of_step(round, Step::Propose).map(|(_, proposal)| *proposal).find(differs);
        if let Some(evidence) = ballots.conflict(signed) {
            self.add_evidence(evidence);
        }

        // A prevote for another block suggests two proposals. The peer has the other one, so it can make the evidence.
        let is_prevote_for_block = step == Step::Prevote && block.is_some();
        if let Some(proposal) = other_proposal
            && proposal.signature.signer != self.key
            && is_prevote_for_block
            && from != self.me
        {
            self.send(from, Message::Ballots(vec![proposal]));
        }
    }

    /// Keeps and spreads the first evidence against each member.
    pub(crate) fn add_evidence(&mut self, evidence: Evidence) {
        let offender = evidence.offender();
        if self.config().slot_of(offender).is_some() && !self.evidence.contains_key(&offender) {
            self.evidence.insert(offender, evidence);
            self.persist_note(Note::Evidence(evidence));
            self.broadcast(Message::Evidence(Box::new(evidence)));
        }
    }
}

// The driver.
impl Replica {
    /// Gives a ballot to the driver, unless the voter already has one for that step.
    pub(crate) fn count(&mut self, voter: Slot, signed: SignedBallot) {
        if self.voting.ballots.get(signed.ballot.round, signed.ballot.step, voter).is_none() {
            self.feed(Entry::Counted(signed));
        }
    }

    /// Records an input in the journal and gives it to the driver.
    pub(crate) fn feed(&mut self, entry: Entry) {
        self.drive(&entry);
        self.voting.journal.push(entry);
    }

    /// Gives an input to the driver and starts any round that it asks for. [`Self::settle`] handles the other outputs.
    pub(crate) fn drive(&mut self, entry: &Entry) {
        let voting = &mut self.voting;
        let configuration = self.chain.newest();
        let voter = |signed: SignedBallot| {
            signed.signature.signer.voter_in(configuration).expect("the signers of an entry were checked")
        };
        let mut outputs = match entry {
            Entry::Counted(signed) => {
                voting.ballots.insert(voter(*signed), *signed);
                if signed.ballot.step == Step::Propose {
                    voting.proposals.entry(signed.ballot.round).or_default().push(*signed);
                }
                voting.driver.count(voter(*signed), signed.ballot)
            }
            Entry::Polka(polka) => {
                for signed in polka.votes() {
                    voting.ballots.insert(voter(signed), signed);
                }
                voting.ballots.insert_polka(polka.clone());
                let block = polka.ballot.block.expect("a certificate has a block");
                voting.driver.accept_polka(polka.ballot.round, block, polka.votes().map(voter))
            }
            Entry::Timeout(round, step) => voting.driver.time_out(*round, *step),
            Entry::Signed(_) => Vec::new(),
        };

        // Starting a round yields further outputs.
        while !outputs.is_empty() {
            for output in std::mem::take(&mut outputs) {
                match output {
                    Output::NewRound(round) => {
                        let proposer = self.proposer(round);
                        self.voting.timers = Timers::new(self.now);
                        self.voting.builds_in = None;
                        // The timers and the request for a block belonged to the round that has ended.
                        self.voting.outputs.retain(|output| matches!(output, Output::Sign(_) | Output::Decide(..)));
                        self.voting.outputs.push_back(output);
                        outputs.extend(self.voting.driver.start_round(round, proposer));
                    }
                    output => self.voting.outputs.push_back(output),
                }
            }
        }
    }

    /// Acts on the driver's outputs, and continues with the deferred messages of each new height.
    pub(crate) fn settle(&mut self) {
        loop {
            if let Some(output) = self.voting.outputs.pop_front() {
                self.on_output(output);
            } else if let Some(decided) = self.decided_by_history().or_else(|| self.take_saved_block()) {
                self.commit(decided);
            } else if !self.is_overloaded()
                && let Some((from, height, message)) = self.peers.take_deferred(self.voting.height)
            {
                let handled = self.on_voting_message(from, height, message);
                self.report(from, handled);
            } else {
                return;
            }
        }
    }

    fn on_output(&mut self, output: Output) {
        match output {
            Output::NewRound(round) => self.on_round_started(round),
            Output::BuildBlock => self.voting.builds_in = Some(self.voting.round()),
            Output::StartTimer(step) => self.start_timer(step),
            Output::Sign(ballot) if ballot.step == Step::Propose => self.propose(ballot),
            Output::Sign(ballot) => {
                // The vote is sent and counted once it is durable (see `publish`).
                self.sign(ballot);
            }
            Output::Decide(round, hash) => {
                let ballot = Ballot::vote(self.voting.height, round, Step::Precommit, Some(hash));
                let certificate = self.voting.ballots.certificate(ballot, self.chain.newest());
                if let Some(candidate) = self.voting.candidates.get(&hash)
                    && let Some(certificate) = certificate
                {
                    self.commit(CertifiedBlock { block: candidate.block.clone(), certificate });
                }
            }
        }
    }

    /// Drops the candidates of failed rounds, and handles the ballots that arrived before their round.
    fn on_round_started(&mut self, round: u32) {
        let voting = &mut self.voting;
        let configuration = self.chain.newest();
        // Late precommits can still decide the block of an earlier round, unless too many voters have rejected it.
        let may_be_decided = |ballot: &Ballot| {
            let precommits = voting.ballots.of_step(ballot.round, Step::Precommit);
            let rejections = precommits.filter(|(_, precommit)| precommit.ballot.block != ballot.block).count();
            rejections + configuration.quorum() <= configuration.voters().len()
        };
        let proposed = voting.proposals.values().flatten().map(|signed| signed.ballot).filter(may_be_decided);
        let valid = voting.driver.valid_block().map(|(_, block)| block);
        let needed: BTreeSet<Digest> = proposed.filter_map(|ballot| ballot.block).chain(valid).collect();
        voting.candidates.retain(|hash, _| needed.contains(hash));

        // The driver takes votes up to the next round.
        let votes: Vec<_> = voting.early_votes.extract_if(.., |_, signed| signed.ballot.round <= round + 1).collect();
        self.retry_proposals(round);
        for ((voter, _), signed) in votes {
            self.count(voter, signed);
        }
    }

    /// Handles the waiting proposals of the rounds up to `round`.
    pub(crate) fn retry_proposals(&mut self, round: u32) {
        let proposals: Vec<_> =
            self.voting.early_proposals.extract_if(.., |_, proposal| proposal.signed.ballot.round <= round).collect();
        for (from, proposal) in proposals {
            let handled = self.on_proposal(from, proposal);
            self.report(from, handled);
        }
    }

    /// Signs a proposal. The driver gets it at once, so that the proposer's prevote shares its sync.
    pub(crate) fn propose(&mut self, ballot: Ballot) {
        let has_block = ballot.block.is_some_and(|block| self.voting.candidates.contains_key(&block));
        if has_block && let Some(signed) = self.sign(ballot) {
            self.count(self.me, signed);
        }
    }

    /// Sends a ballot of this replica that has become durable. Only now may its own vote count toward a quorum.
    pub(crate) fn publish(&mut self, signed: SignedBallot) {
        if signed.ballot.step == Step::Propose {
            if let Some(message) = self.proposal_message(signed) {
                self.broadcast(message);
            }
            return;
        }
        self.broadcast(Message::Ballots(vec![signed]));
        // A faulty voter can show a polka to one replica only, whose lock would then block the following rounds.
        let is_locking = signed.ballot.step == Step::Precommit && signed.ballot.block.is_some();
        if is_locking && signed.ballot.round > 1 {
            for message in self.valid_block_messages() {
                self.broadcast(message);
            }
        }
        self.count(self.me, signed);
    }

    /// Returns the quorum of prevotes for a block in a round, if there is one.
    fn polka(&self, round: u32, block: Option<Digest>) -> Option<Certificate> {
        let ballot = Ballot::vote(self.voting.height, round, Step::Prevote, block);
        self.voting.ballots.certificate(ballot, self.chain.newest())
    }

    /// Returns the message for a proposal, if this replica has its block and may send it.
    pub(crate) fn proposal_message(&self, signed: SignedBallot) -> Option<Message> {
        let hash = signed.ballot.block?;
        let Candidate { block, body, .. } = self.voting.candidates.get(&hash)?;
        let polka = match signed.ballot.valid_round {
            Some(round) => Some(self.polka(round, signed.ballot.block)?),
            None => None,
        };
        if self.voting.journal.withholds(&signed, self.writes.durable) {
            return None;
        }
        let proposal = Proposal { signed, block: block.clone(), body: body.clone(), polka };
        Some(Message::Proposal(Box::new(proposal)))
    }

    /// Returns the polka and the proposal with which a peer in the same round can adopt this replica's valid block.
    pub(crate) fn valid_block_messages(&self) -> Vec<Message> {
        let Some((round, block)) = self.voting.driver.valid_block() else { return Vec::new() };
        let mut messages = Vec::new();
        if let Some(polka) = self.polka(round, Some(block)) {
            messages.push(Message::Polka(polka));
        }
        if round == self.voting.round()
            && let Some(signed) = self.voting.proposals(round).find(|signed| signed.ballot.block == Some(block))
            && let Some(proposal) = self.proposal_message(*signed)
        {
            messages.push(proposal);
        }
        messages
    }

    /// Appends a decided block to the chain and starts the next height.
    pub(crate) fn commit(&mut self, decided: CertifiedBlock) {
        let header = *decided.block.header();
        let hash = decided.block.hash();
        assert_eq!(header.height, self.voting.height, "a block was decided out of order");
        if cfg!(all(debug_assertions, not(planted))) {
            self.assert_invariants();
        }

        // The commit record only names the block, so an earlier record must hold it.
        let candidate = self.voting.candidates.remove(&hash);
        let is_written = candidate.as_ref().is_some_and(|candidate| candidate.is_written);
        if !is_written {
            self.persist(Record::Candidate(decided.block.clone()));
        }
        let body = match candidate {
            Some(candidate) => candidate.body,
            None => Body::from_bytes(decided.block.body()).unwrap_or_default(),
        };
        // The change is written first, so that a log that has the block can also prove its epoch.
        if header.change.is_some() {
            let change = EpochChange { header, certificate: decided.certificate.clone() };
            // A replica whose history is incomplete gets the change from a peer later.
            let _ = self.extend_history(&change);
        }
        self.on_level(Body::level_of(decided.block.body()));
        self.count_tick(&decided.block);
        self.persist(Record::Commit(decided));

        if header.view != self.chain.head().view {
            self.on_leader_changed();
        }
        self.chain.put(&header, hash);
        self.carry_mandate(header.height, &body);
        self.space.on_decided(&body);
        self.mempool.on_decided(self.now, header.height, &body);
        self.barrier.on_decided(header.height, &body);
        self.demand.on_decided(self.now, &body);
        self.start_height();
    }

    /// Checks the structures that are too large to check at each change. No message can violate these rules.
    fn assert_invariants(&self) {
        let Voting { height, candidates, proposals, journal, .. } = &self.voting;
        assert_eq!(*height, self.chain.head().height.next(), "the voting is not above the head");
        for (hash, Candidate { block, .. }) in candidates {
            assert_eq!((block.hash(), block.height()), (*hash, *height), "a candidate is misfiled");
        }
        for (round, proposals_of_round) in proposals {
            for signed in proposals_of_round {
                let Ballot { height: of_height, round: of_round, step, .. } = signed.ballot;
                assert_eq!((of_height, of_round, step), (*height, *round, Step::Propose), "a proposal is misfiled");
            }
        }
        journal.assert_invariants(*height);
        self.mempool.assert_invariants();
    }

    /// Starts the voting on the height above the head.
    pub(crate) fn start_height(&mut self) {
        let height = self.chain.head().height.next();
        let proposer = self.proposer(0);
        let next = Voting::new(self.now, height, self.chain.newest(), self.me, proposer);
        self.previous = std::mem::replace(&mut self.voting, next).ballots;
        self.catch_up.on_progress();
        self.update_peers();
        if let Some(saved) = self.saved.take() {
            self.resume(saved);
        }
    }
}
