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
    /// The lists of client keys that each block can return. A request for them sees all additions and revocations of its
    /// own block, but only the earlier changes of the council.
    listings: BTreeMap<Height, Vec<Bytes>>,
    level: FeatureLevel,
    governance: Governance,
}

impl Frames {
    pub fn new(admin: PublicKey) -> Self {
        let (keys, signed, decided, listings, level, governance) = Default::default();
        Frames {
            admin,
            admin_sequence: 0,
            keys,
            signed,
            signed_bytes: 0,
            largest_bytes: 0,
            decided,
            listings,
            level,
            governance,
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
                Request::RevokeClientKey(key) => counters.add_many(Kind::KeyRevoked, self.keys.remove(&key).into()),
                _ => {}
            }
        }
    }

    /// Executes the requests that concern the council, which follow the other changes of their block.
    fn govern(&mut self, header: &BlockHeader, controls: Vec<Control>, counters: &mut Counters) {
        let mut listings = vec![self.listing()];
        for control in controls.into_iter().filter(|_| self.level >= FeatureLevel::COUNCILS).collect::<Vec<_>>() {
            match control {
                Control::SetCouncil(council) => {
                    let former = self.governance.council.replace(council.clone());
                    former.iter().flat_map(|it| it.members()).for_each(|it| _ = self.keys.remove(&PublicKey(it.key)));
                    self.keys.extend(council.members().iter().map(|member| PublicKey(member.key)));
                    listings.push(self.listing());
                    counters.add(Kind::CouncilSet);
                }
                Control::Pass(proposal, approvals) => {
                    counters.add_many(Kind::ProposalPassed, self.governance.pass(header, &proposal, &approvals).into());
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
        frame.requests().iter().filter_map(command).try_for_each(|command| self.clients.on_submit(&command))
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
        (*key == self.frames.admin && self.governance().council.is_none()) || self.is_client(key)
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
        let (block, body) = (applied.block, Body::from_bytes(&applied.body).expect("a decided body is well-formed"));
        let (mut authorized, mut change, mut controls) = (BTreeSet::new(), None, Vec::new());
        self.frames.level = self.frames.level.max(Body::level_of(&applied.body));
        for frame in &body.frames {
            let signer = frame.signer();
            let (configuration, id) = (self.configuration(), signer.replica_id());
            let is_of_member =
                configuration.slot_of(id).is_some() || configuration.removed().values().any(|it| *it == id);
            let is_signed = self.frames.signed.contains(&frame.id()) || is_of_member;
            require!(is_signed, "only signed frames are decided", "{block} has a frame that {signer:.8} did not sign");
            counters.add_many(Kind::FrameReplayed, (!self.frames.decided.insert(frame.id())).into());
            if !self.is_authorized(&signer) {
                // Members send frames of their own after every restart.
                counters.add_many(Kind::FrameUnauthorized, (!is_of_member).into());
                continue;
            }
            authorized.extend(requests(frame).filter_map(|request| match request {
                Request::Command(Command::Execute { session, sequence, .. }) => Some((session, sequence)),
                _ => None,
            }));
            let is_admin = signer == self.frames.admin && self.governance().council.is_none();
            let is_step = |(step, expires): &mut (Step, _)| {
                frame.requests().iter().map(Step::of).eq([step.clone()]) && header.log_time <= *expires
            };
            let is_step = self.frames.governance.permitted.take_if(is_step).is_some();
            let may_act = is_step || (is_admin && self.frames.take_sequence(frame, counters));
            if may_act {
                self.frames.change_keys(frame, counters);
            }
            if is_admin || is_step {
                change = change.or(frame.membership_change().filter(|(_, epoch)| *epoch == header.epoch));
            }
            let decoded = frame.requests().iter().filter_map(|request| Control::decode(request).ok());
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
            command(request).map_or(Ok(()), |command| self.clients.on_outcome(&command, &reply.outcome, counters))?;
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
