//! Checks that only signed and authorized requests take effect, with a model of the client keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockstep_engine::AppliedBlock;
use lockstep_proof::{Body, Frame, FrameParts, PublicKey, Receipt, Request};
use lockstep_types::control::Control;
use lockstep_types::council::Step;
use lockstep_types::{BlockHeader, Command, Digest, FeatureLevel, Height, Outcome};

use super::SignedCheckers;
use super::council::Governance;
use crate::checkers::clients::Sequence;
use crate::checkers::{Violation, require};
use crate::counters::{Counters, Kind};

const AUTHORIZED: &str = "only authorized requests take effect";

/// The frames of a run, and the authority of their keys.
pub(super) struct Frames {
    admin: PublicKey,
    admin_sequence: u64,
    keys: BTreeSet<PublicKey>,
    /// The frames that clients and the admin have signed for this service.
    signed: BTreeSet<Digest>,
    signed_bytes: usize,
    largest_bytes: usize,
    decided: BTreeSet<Digest>,
    /// The lists of client keys that each block can return. A request for them sees all additions and revocations of
    /// its own block, but only the earlier changes of the council.
    listings: BTreeMap<Height, Vec<Bytes>>,
    level: FeatureLevel,
    governance: Governance,
}

impl Frames {
    pub fn new(admin: PublicKey) -> Self {
        Frames {
            admin,
            admin_sequence: 0,
            keys: BTreeSet::new(),
            signed: BTreeSet::new(),
            signed_bytes: 0,
            largest_bytes: 0,
            decided: BTreeSet::new(),
            listings: BTreeMap::new(),
            level: FeatureLevel::default(),
            governance: Governance::default(),
        }
    }

    /// Returns whether a frame of the admin is new.
    fn take_sequence(&mut self, frame: &Frame, counters: &mut Counters) -> bool {
        let parts = FrameParts::parse(&**frame.as_bytes()).expect("the frame was decoded");
        let is_new = parts.admin_sequence > self.admin_sequence;
        counters.add_many(Kind::AdminFrameReplayed, (!is_new && parts.admin_sequence > 0).into());
        self.admin_sequence = self.admin_sequence.max(parts.admin_sequence);
        is_new
    }

    /// Executes the changes of client keys in a frame.
    fn change_keys(&mut self, frame: &Frame, counters: &mut Counters) {
        for request in requests(frame) {
            match request {
                Request::AddClientKey(key) => _ = self.keys.insert(key),
                Request::RevokeClientKey(key) => {
                    let was_known = self.keys.remove(&key);
                    counters.add_many(Kind::KeyRevoked, was_known.into());
                }
                _ => {}
            }
        }
    }

    /// Executes the requests that concern the council, which follow the other changes of their block.
    fn govern(&mut self, header: &BlockHeader, controls: Vec<Control>, counters: &mut Counters) {
        let mut listings = vec![self.listing()];
        let controls = if self.level >= FeatureLevel::COUNCILS { controls } else { Vec::new() };
        for control in controls {
            match control {
                Control::SetCouncil(council) => {
                    if let Some(former) = self.governance.council.replace(council.clone()) {
                        for member in former.members() {
                            self.keys.remove(&PublicKey(member.key));
                        }
                    }
                    self.keys.extend(council.members().iter().map(|member| PublicKey(member.key)));
                    listings.push(self.listing());
                    counters.add(Kind::CouncilSet);
                }
                Control::Pass(proposal, approvals) => {
                    let has_passed = self.governance.pass(header, &proposal, &approvals);
                    counters.add_many(Kind::ProposalPassed, has_passed.into());
                }
                _ => {}
            }
        }
        self.listings.insert(header.height, listings);
    }

    fn listing(&self) -> Bytes {
        self.keys.iter().flat_map(|key| key.0).collect()
    }
}

fn requests(frame: &Frame) -> impl Iterator<Item = Request<&[u8]>> {
    frame.requests().iter().filter_map(|request| Request::decode(&**request).ok())
}

fn command(request: &Bytes) -> Option<Command> {
    Command::decode(request.clone()).ok()
}

impl SignedCheckers {
    /// Records a frame that a client or the admin has signed.
    pub fn on_signed(&mut self, frame: &Frame) -> Result<(), Violation> {
        self.frames.signed.insert(frame.id());
        self.frames.signed_bytes += frame.as_bytes().len();
        self.frames.largest_bytes = self.frames.largest_bytes.max(frame.as_bytes().len());
        for command in frame.requests().iter().filter_map(command) {
            self.clients.on_submit(&command)?;
        }
        Ok(())
    }

    /// Returns the size of all those frames.
    pub fn signed_bytes(&self) -> usize {
        self.frames.signed_bytes
    }

    /// Returns the size of the largest of them.
    pub fn largest_frame_bytes(&self) -> usize {
        self.frames.largest_bytes
    }

    pub fn is_authorized(&self, key: &PublicKey) -> bool {
        self.is_admin(key) || self.is_client(key)
    }

    /// The admin's key has authority only until a council is set.
    fn is_admin(&self, key: &PublicKey) -> bool {
        *key == self.frames.admin && self.governance().council.is_none()
    }

    pub fn is_client(&self, key: &PublicKey) -> bool {
        self.frames.keys.contains(key)
    }

    pub fn governance(&self) -> &Governance {
        &self.frames.governance
    }

    /// Returns whether the service has the feature level of councils.
    pub fn allows_council(&self) -> bool {
        self.frames.level >= FeatureLevel::COUNCILS
    }

    /// Checks the frames of a block that is applied for the first time, and executes them on the models.
    pub(super) fn check_frames(
        &mut self,
        header: &BlockHeader,
        applied: &AppliedBlock,
        counters: &mut Counters,
    ) -> Result<(), Violation> {
        let block = applied.block;
        let body = Body::from_bytes(&applied.body).expect("a decided body is well-formed");
        let mut authorized = BTreeSet::new();
        let mut change = None;
        let mut controls = Vec::new();
        self.frames.level = self.frames.level.max(Body::level_of(&applied.body));
        for frame in &body.frames {
            let signer = frame.signer();
            let configuration = self.configuration();
            let id = signer.replica_id();
            let was_member = configuration.removed().values().any(|removed| *removed == id);
            let is_of_member = configuration.slot_of(id).is_some() || was_member;
            // Replicas sign frames of their own, which `on_signed` does not see.
            let is_signed = self.frames.signed.contains(&frame.id()) || is_of_member;
            require!(is_signed, "only signed frames are decided", "{block} has a frame that {signer:.8} did not sign");
            let is_new = self.frames.decided.insert(frame.id());
            if !is_new {
                counters.add(Kind::FrameReplayed);
            }
            if !self.is_authorized(&signer) {
                // Members send frames of their own after every restart.
                counters.add_many(Kind::FrameUnauthorized, (!is_of_member).into());
                continue;
            }
            authorized.extend(requests(frame).filter_map(|request| match request {
                Request::Command(Command::Execute { session, sequence, .. }) => Some((session, sequence)),
                _ => None,
            }));
            let is_admin = self.is_admin(&signer);
            // A resolution permits its request once, alone in a frame, and until it expires.
            let permits_frame = |(step, expires): &mut (Step, _)| {
                let steps = frame.requests().iter().map(Step::of);
                steps.eq([step.clone()]) && header.log_time <= *expires
            };
            let is_step = self.frames.governance.permitted.take_if(permits_frame).is_some();
            let may_act = is_step || (is_admin && self.frames.take_sequence(frame, counters));
            if may_act {
                self.frames.change_keys(frame, counters);
            }
            // The first change for the block's epoch counts. A replayed frame is harmless, because it names its epoch.
            if (is_admin || is_step) && change.is_none() {
                change = frame.membership_change().filter(|(_, epoch)| *epoch == header.epoch);
            }
            let decoded = frame.requests().iter().filter_map(|request| Control::decode(request).ok());
            // A proposal carries its authority in its approvals, so any authorized key may submit it.
            controls.extend(decoded.filter(|control| may_act || matches!(control, Control::Pass(..))));
        }
        self.frames.govern(header, controls, counters);
        let change = change.map(|(change, _)| change);
        require!(header.change == change, AUTHORIZED, "{block} makes {:?}, the admin signed {change:?}", header.change);
        for &(session, number) in &applied.executed {
            require!(authorized.contains(&(session, number)), AUTHORIZED, "{block} executes {session}/{number}");
            self.clients.on_execute(Sequence { session, number }, block)?;
            counters.add(Kind::Executed);
        }
        Ok(())
    }

    /// Checks a correct replica's receipt for a frame.
    pub fn on_receipt(&mut self, frame: &Frame, receipt: &Receipt, counters: &mut Counters) -> Result<(), Violation> {
        for (request, reply) in frame.requests()[receipt.offset as usize..].iter().zip(&receipt.replies) {
            if let Some(command) = command(request) {
                self.clients.on_outcome(&command, &reply.outcome, counters)?;
            }
        }
        let height = receipt.statement.height;
        if requests(frame).next() == Some(Request::ClientKeys) {
            let mut listings = self.frames.listings[&height].iter().cloned();
            let is_true = listings.any(|reply| receipt.replies[0].outcome == Outcome::Replied { reply });
            require!(is_true, AUTHORIZED, "the client keys at height {height} are not those that the admin has set");
            counters.add(Kind::KeysListed);
        }
        Ok(())
    }
}
