//! The council of a Byzantine service: a threshold of keys that replaces the admin key.
//!
//! A change passes through three stages:
//!
//! 1. Somebody writes a [`Proposal`], which lists admin requests. Members sign it offline.
//! 2. Any client submits it with those [`Approval`]s. The service checks them, and keeps a [`Resolution`].
//! 3. Any client sends the requests, in order. The service executes only the one that its [`Permit`] names.
//!
//! The requests stay ordinary ones, so consensus and the executor need no second way to make each kind of change, and
//! an upload can be larger than a proposal. A request that fails can be sent again, so no client can use up an approval
//! by making it fail.
//!
//! A replica that reaches an activation stalls until it has compiled the code, and any client may send one that is
//! permitted. An activation therefore fails until the voters have [reported](crate::control::Compiled) that they can
//! run the code.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::codec::{DecodeError, Reader, Writer};
use crate::ids::{Digest, Height, LogTime, ServiceId};
use crate::outbox::read_name;
use crate::{Command, planted};

/// The maximum number of members of a council.
pub const COUNCIL_MEMBERS_MAX: usize = 16;
/// The maximum number of requests in a proposal. Each MiB of compressed code takes one.
pub const PROPOSAL_STEPS_MAX: usize = 64;
/// The maximum size of the requests of a proposal, apart from code.
pub const PROPOSAL_BYTES_MAX: usize = 256 << 10;

/// The milliseconds between two snapshots that clients ask for. A leader leaves as much between its markers.
pub const REQUESTED_SNAPSHOT_PAUSE_MS: u64 = 10_000;

/// The detail of the failure of an admin request that no resolution permits.
pub const NOT_APPROVED: &str = "a council governs the service, and has not approved this request";

/// A member of a council.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// A [name](crate::outbox::is_name) for people.
    pub name: String,
    /// The Ed25519 public key.
    pub key: [u8; 32],
}

impl Member {
    /// Returns a member.
    pub fn new(name: impl Into<String>, key: [u8; 32]) -> Self {
        Member { name: name.into(), key }
    }

    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.bytes(self.name.as_bytes()).raw(&self.key)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Member { name: read_name(reader)?, key: reader.array("key of a member")? })
    }
}

/// The members, and the number of them that must approve a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Council {
    members: Vec<Member>,
    threshold: u8,
}

impl Council {
    /// Returns a council.
    ///
    /// # Errors
    /// Returns the rule that the arguments break.
    pub fn new(members: Vec<Member>, threshold: u8) -> Result<Self, &'static str> {
        // Pairs each member with every earlier one.
        let pairs = || {
            let numbered = members.iter().enumerate();
            numbered.flat_map(|(index, member)| members[..index].iter().map(move |earlier| (member, earlier)))
        };
        if !(1..=COUNCIL_MEMBERS_MAX).contains(&members.len()) {
            Err("a council has 1 to 16 members")
        } else if !(1..=members.len()).contains(&threshold.into()) {
            Err("the threshold must be between 1 and the number of members")
        } else if !members.iter().all(|member| crate::outbox::is_name(&member.name)) {
            Err("the name of a member has 1 to 63 letters, digits, `-`, `_` and `.`")
        } else if pairs().any(|(one, other)| one.name == other.name) {
            Err("two members have the same name")
        } else if pairs().any(|(one, other)| one.key == other.key) {
            Err("two members have the same key")
        } else {
            Ok(Council { members, threshold })
        }
    }

    /// Returns the members.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the member that has a key.
    pub fn member(&self, key: &[u8; 32]) -> Option<&Member> {
        self.members.iter().find(|member| member.key == *key)
    }

    /// Returns the number of members that must approve a proposal.
    pub fn threshold(&self) -> usize {
        self.threshold.into()
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.list(&self.members, Member::write).u8(self.threshold)
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let members = reader.list(COUNCIL_MEMBERS_MAX, "the number of members", Member::read)?;
        Council::new(members, reader.u8("threshold")?).map_err(|_| DecodeError::OutOfRange { what: "council" })
    }
}

/// One request of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// An encoded request.
    Request(Bytes),
    /// The digest of a request that uploads a chunk of code.
    Chunk(Digest),
}

impl Step {
    /// Returns the step for an encoded request.
    pub fn of(request: &Bytes) -> Self {
        match Command::decode(&**request) {
            Ok(Command::UploadCode { .. }) => Step::Chunk(Digest::of(request)),
            _ => Step::Request(request.clone()),
        }
    }

    /// Returns the digest of the request.
    pub fn digest(&self) -> Digest {
        match self {
            Step::Request(request) => Digest::of(request),
            Step::Chunk(digest) => *digest,
        }
    }
}

/// What the members sign.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proposal {
    /// The service.
    pub service: ServiceId,
    /// Must follow the number of the last resolution, so no proposal passes twice. The first is 1.
    pub number: u64,
    /// The last time at which the proposal can pass, and its requests can be executed.
    pub expires: LogTime,
    /// The requests.
    pub steps: Vec<Step>,
}

impl Proposal {
    /// Returns the proposal of these encoded requests.
    ///
    /// # Errors
    /// Returns the limit that the requests exceed.
    pub fn new(service: ServiceId, number: u64, expires: LogTime, requests: &[Bytes]) -> Result<Self, &'static str> {
        Proposal { service, number, expires, steps: requests.iter().map(Step::of).collect() }.within_limits()
    }

    fn within_limits(self) -> Result<Self, &'static str> {
        let size = |step: &Step| if let Step::Request(request) = step { request.len() } else { 0 };
        if !(1..=PROPOSAL_STEPS_MAX).contains(&self.steps.len()) {
            Err("a proposal has 1 to 64 requests")
        } else if self.steps.iter().map(size).sum::<usize>() > PROPOSAL_BYTES_MAX {
            Err("the requests of a proposal have at most 256 KiB, apart from code")
        } else {
            Ok(self)
        }
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.raw(self.service.as_bytes()).u64(self.number).u64(self.expires.as_millis());
        out.list(&self.steps, |step, out| match step {
            Step::Request(request) => out.u8(1).bytes(request),
            Step::Chunk(digest) => out.u8(2).raw(digest.as_bytes()),
        })
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let proposal = Proposal {
            service: reader.service("service")?,
            number: reader.u64("number of the proposal")?,
            expires: reader.log_time("expiry")?,
            steps: reader.list(PROPOSAL_STEPS_MAX, "the number of requests", |reader| match reader.u8("step")? {
                1 => reader.bytes("request").map(Step::Request),
                2 => reader.digest("chunk").map(Step::Chunk),
                tag => Err(DecodeError::UnknownTag { what: "step", tag }),
            })?,
        };
        proposal.within_limits().map_err(|_| DecodeError::OutOfRange { what: "size of the proposal" })
    }
}

/// A signature on a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Approval {
    /// The public key.
    pub key: [u8; 32],
    /// The Ed25519 signature.
    pub signature: [u8; 64],
}

impl Approval {
    /// Returns an approval.
    pub fn new(key: [u8; 32], signature: [u8; 64]) -> Self {
        Approval { key, signature }
    }

    pub(crate) fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.raw(&self.key).raw(&self.signature)
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Approval { key: reader.array("key of a member")?, signature: reader.array("approval")? })
    }
}

/// A proposal that has passed. The service keeps each one for ever.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resolution {
    /// The proposal.
    pub proposal: Proposal,
    /// The approvals, each with the name that its member had.
    pub approvals: Vec<(String, Approval)>,
    /// The block in which it passed.
    pub height: Height,
    /// The time of that block.
    pub time: LogTime,
    /// The number of its requests that have succeeded.
    pub done: u32,
}

impl Resolution {
    /// Returns a resolution of which nothing is done.
    pub fn new(proposal: Proposal, approvals: Vec<(String, Approval)>, height: Height, time: LogTime) -> Self {
        Resolution { proposal, approvals, height, time, done: 0 }
    }

    /// Returns the permit for the next request, if one is left.
    pub fn permit(&self) -> Option<Permit> {
        let step = self.proposal.steps.get(self.done as usize)?;
        Some(Permit { request: step.digest(), expires: self.proposal.expires })
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.proposal.write(out);
        out.list(&self.approvals, |(name, approval), out| {
            out.bytes(name.as_bytes());
            approval.write(out)
        });
        out.height(self.height).u64(self.time.as_millis()).u32(self.done)
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Resolution {
            proposal: Proposal::read(reader)?,
            approvals: reader.list(COUNCIL_MEMBERS_MAX, "the number of approvals", |reader| {
                let name = read_name(reader)?;
                let approval = Approval::read(reader)?;
                Ok((name, approval))
            })?,
            height: reader.height("height")?,
            time: reader.log_time("time")?,
            done: reader.u32("executed requests")?,
        })
    }
}

/// The one admin request that a council currently allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permit {
    request: Digest,
    expires: LogTime,
}

impl Permit {
    /// Returns whether a block with the time `now` may execute an encoded request.
    pub fn covers(&self, request: &[u8], now: LogTime) -> bool {
        let is_timely = now <= self.expires || planted!("expiry-ignored");
        is_timely && (Digest::of(request) == self.request || planted!("any-request-approved"))
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.raw(self.request.as_bytes()).u64(self.expires.as_millis())
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Permit { request: reader.digest("permitted request")?, expires: reader.log_time("expiry")? })
    }
}

/// Who may make admin requests in the block after some state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mandate {
    /// The admin key may make all of them.
    Admin,
    /// Any client may make the one that the council has permitted.
    Council(Option<Permit>),
}

impl Mandate {
    /// Returns whether a council lets a block with the time `now` execute an encoded request.
    pub fn permits(&self, request: &[u8], now: LogTime) -> bool {
        matches!(self, Mandate::Council(Some(permit)) if permit.covers(request, now))
    }
}

/// The reply to [`Inquiry::Council`](crate::control::Inquiry::Council).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CouncilStatus {
    /// The council, or `None` if the admin key governs the service.
    pub council: Option<Council>,
    /// The number of proposals that have passed.
    pub passed: u64,
    /// The resolution that the inquiry named, if it exists.
    pub resolution: Option<Resolution>,
}

impl CouncilStatus {
    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.option(self.council.as_ref(), |council, out| council.write(out)).u64(self.passed);
        out.option(self.resolution.as_ref(), |resolution, out| resolution.write(out))
    }

    /// Reads the canonical encoding.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(CouncilStatus {
            council: reader.option(Council::read)?,
            passed: reader.u64("number of resolutions")?,
            resolution: reader.option(Resolution::read)?,
        })
    }
}
