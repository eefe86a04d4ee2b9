//! Adapts Malachite's driver, which holds Tendermint's rules for one height.
//!
//! The driver sees slots and block hashes, but no signatures and no bodies. It receives only valid proposals. A voter
//! that objects to a proposal lets the propose timeout expire first, so it prevotes nil but can still follow a quorum
//! that accepts the block.

use std::convert::Infallible;
use std::fmt;

use lockstep_proof::{Ballot, Step};
use lockstep_types::{Configuration, Digest, Height, Slot};
use malachite_driver as driver;
use malachite_types::{self as types, NilOrVal, Round, SignedMessage, Timeout, TimeoutKind, Validity, VoteType};

/// What the driver asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Output {
    /// The replica must [start](Driver::start_round) this round.
    NewRound(u32),
    /// The replica should sign this vote, or this proposal of an earlier block.
    Sign(Ballot),
    /// The replica is the proposer, and should build a new block.
    BuildBlock,
    /// A quorum has voted in this step of the current round, without a result so far.
    StartTimer(Step),
    /// A quorum has precommitted this block in this round.
    Decide(u32, Digest),
}

/// The voting rules for one height.
#[derive(Debug)]
pub(crate) struct Driver(driver::Driver<Context>);

impl Driver {
    /// Creates the driver. `me` need not be a voter.
    pub fn new(height: Height, configuration: &Configuration, me: Slot) -> Self {
        let voters = Voters(configuration.voters().keys().copied().map(Voter).collect());
        Driver(driver::Driver::new(Context, Number(height.get()), voters, Voter(me), Default::default()))
    }

    pub fn round(&self) -> u32 {
        self.0.round().as_u32().unwrap_or(0)
    }

    /// Returns true if the replica has not prevoted in the current round.
    pub fn awaits_proposal(&self) -> bool {
        self.0.step_is_propose()
    }

    /// Returns the newest round in which the replica saw a block with a quorum of prevotes, and that block.
    pub fn valid_block(&self) -> Option<(u32, Digest)> {
        let valid = self.0.valid_value()?;
        Some((valid.round.as_u32()?, valid.value.0))
    }

    pub fn start_round(&mut self, round: u32, proposer: Slot) -> Vec<Output> {
        self.process(driver::Input::NewRound(self.0.height(), Round::new(round), Voter(proposer)))
    }

    /// Counts a voter's ballot. A proposal must come from its round's proposer.
    pub fn count(&mut self, voter: Slot, ballot: Ballot) -> Vec<Output> {
        let height = Number(ballot.height.get());
        let round = Round::new(ballot.round);
        let voter = Voter(voter);
        let vote = |kind| Vote { height, round, kind, block: ballot.block.map_or(NilOrVal::Nil, NilOrVal::Val), voter };
        let input = match ballot.step {
            Step::Prevote => driver::Input::Vote(SignedMessage::new(vote(VoteType::Prevote), ())),
            Step::Precommit => driver::Input::Vote(SignedMessage::new(vote(VoteType::Precommit), ())),
            Step::Propose => {
                let block = BlockHash(ballot.block.expect("a proposal has a block"));
                let proposal = Proposal { height, round, block, valid_round: ballot.valid_round.into(), voter };
                driver::Input::Proposal(SignedMessage::new(proposal, ()), Validity::Valid)
            }
        };
        self.process(input)
    }

    /// Accepts a quorum of prevotes, even if some of the voters have sent this replica other ones.
    pub fn accept_polka(&mut self, round: u32, block: Digest, voters: impl Iterator<Item = Slot>) -> Vec<Output> {
        self.process(driver::Input::PolkaCertificate(types::PolkaCertificate {
            height: self.0.height(),
            round: Round::new(round),
            value_id: block,
            polka_signatures: voters.map(|voter| types::PolkaSignature::new(Voter(voter), ())).collect(),
        }))
    }

    pub fn time_out(&mut self, round: u32, step: Step) -> Vec<Output> {
        let kind = match step {
            Step::Propose => TimeoutKind::Propose,
            Step::Prevote => TimeoutKind::Prevote,
            Step::Precommit => TimeoutKind::Precommit,
        };
        self.process(driver::Input::TimeoutElapsed(Timeout::new(Round::new(round), kind)))
    }

    fn process(&mut self, input: driver::Input<Context>) -> Vec<Output> {
        let outputs = self.0.process(input).expect("inputs are for this height and come from its voters");
        let height = Height::new(self.0.height().0);
        outputs.into_iter().filter_map(|output| convert(height, output)).collect()
    }
}

/// Translates an output of Malachite's driver. Returns `None` for one that the replica does not act on.
fn convert(height: Height, output: driver::Output<Context>) -> Option<Output> {
    Some(match output {
        driver::Output::NewRound(_, round) => Output::NewRound(round.as_u32()?),
        driver::Output::Propose(Proposal { round, block, valid_round, .. }) => {
            let round = round.as_u32()?;
            let valid_round = valid_round.as_u32();
            Output::Sign(Ballot { height, round, step: Step::Propose, block: Some(block.0), valid_round })
        }
        driver::Output::Vote(Vote { round, kind, block, .. }) => {
            let step = if kind == VoteType::Prevote { Step::Prevote } else { Step::Precommit };
            let block: Option<Digest> = block.map(Some).value_or_default();
            Output::Sign(Ballot::vote(height, round.as_u32()?, step, block))
        }
        driver::Output::Decide(_, proposal) => Output::Decide(proposal.round.as_u32()?, proposal.block.0),
        driver::Output::GetValue(..) => Output::BuildBlock,
        driver::Output::ScheduleTimeout(timeout) => match timeout.kind {
            TimeoutKind::Prevote => Output::StartTimer(Step::Prevote),
            TimeoutKind::Precommit => Output::StartTimer(Step::Precommit),
            // The pacemaker decides when the propose timer runs.
            _ => return None,
        },
    })
}

// The rest of this file implements the traits that the driver needs.

#[derive(Clone, Debug, PartialEq, Eq)]
struct Context;

impl types::Context for Context {
    type Address = Voter;
    type Height = Number;
    type ProposalPart = Context;
    type Proposal = Proposal;
    type Validator = Voter;
    type ValidatorSet = Voters;
    type Timeouts = types::LinearTimeouts;
    type Value = BlockHash;
    type Vote = Vote;
    type Extension = ();
    type SigningScheme = Context;

    fn select_proposer<'a>(&self, _: &'a Voters, _: Number, _: Round) -> &'a Voter {
        unreachable!("the driver is told each round's proposer")
    }

    fn new_proposal(
        &self,
        height: Number,
        round: Round,
        block: BlockHash,
        valid_round: Round,
        voter: Voter,
    ) -> Proposal {
        Proposal { height, round, block, valid_round, voter }
    }

    fn new_prevote(&self, height: Number, round: Round, block: NilOrVal<Digest>, voter: Voter) -> Vote {
        Vote { height, round, kind: VoteType::Prevote, block, voter }
    }

    fn new_precommit(&self, height: Number, round: Round, block: NilOrVal<Digest>, voter: Voter) -> Vote {
        Vote { height, round, kind: VoteType::Precommit, block, voter }
    }
}

impl types::ProposalPart<Context> for Context {
    fn is_first(&self) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        true
    }
}

impl types::SigningScheme for Context {
    type DecodingError = Infallible;
    type Signature = ();
    type PublicKey = ();
    type PrivateKey = ();

    fn decode_signature(_: &[u8]) -> Result<(), Infallible> {
        Ok(())
    }

    fn encode_signature((): &()) -> Vec<u8> {
        Vec::new()
    }

    fn decode_public_key(_: &[u8]) -> Result<(), Infallible> {
        Ok(())
    }

    fn encode_public_key((): &()) -> Vec<u8> {
        Vec::new()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Number(u64);

impl types::Height for Number {
    const ZERO: Self = Number(0);
    const INITIAL: Self = Number(1);

    fn increment_by(&self, n: u64) -> Self {
        Number(self.0 + n)
    }

    fn decrement_by(&self, n: u64) -> Option<Self> {
        self.0.checked_sub(n).map(Number)
    }

    fn as_u64(&self) -> u64 {
        self.0
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Voter(Slot);

impl types::Address for Voter {}

impl types::Validator<Context> for Voter {
    fn address(&self) -> &Voter {
        self
    }

    fn public_key(&self) -> &() {
        &()
    }

    fn voting_power(&self) -> u64 {
        1
    }
}

impl fmt::Display for Voter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Voters(Vec<Voter>);

impl types::ValidatorSet<Context> for Voters {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn total_voting_power(&self) -> u64 {
        self.0.len() as u64
    }

    fn get_by_address(&self, address: &Voter) -> Option<&Voter> {
        self.0.iter().find(|voter| *voter == address)
    }

    fn get_by_index(&self, index: usize) -> Option<&Voter> {
        self.0.get(index)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BlockHash(Digest);

impl types::Value for BlockHash {
    type Id = Digest;

    fn id(&self) -> Digest {
        self.0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Proposal {
    height: Number,
    round: Round,
    block: BlockHash,
    valid_round: Round,
    voter: Voter,
}

impl types::Proposal<Context> for Proposal {
    fn height(&self) -> Number {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &BlockHash {
        &self.block
    }

    fn take_value(self) -> BlockHash {
        self.block
    }

    fn pol_round(&self) -> Round {
        self.valid_round
    }

    fn validator_address(&self) -> &Voter {
        &self.voter
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Vote {
    height: Number,
    round: Round,
    kind: VoteType,
    block: NilOrVal<Digest>,
    voter: Voter,
}

impl types::Vote<Context> for Vote {
    fn height(&self) -> Number {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &NilOrVal<Digest> {
        &self.block
    }

    fn take_value(self) -> NilOrVal<Digest> {
        self.block
    }

    fn vote_type(&self) -> VoteType {
        self.kind
    }

    fn validator_address(&self) -> &Voter {
        &self.voter
    }

    fn extension(&self) -> Option<&types::SignedExtension<Context>> {
        None
    }

    fn take_extension(&mut self) -> Option<types::SignedExtension<Context>> {
        None
    }

    fn extend(self, _: types::SignedExtension<Context>) -> Self {
        self
    }
}
