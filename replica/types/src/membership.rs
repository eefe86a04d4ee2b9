//! Membership configurations, their quorums, and the changes between them (`docs/internals/protocol.md#membership`).
//!
//! Every quorum is counted by a [`Configuration`]. The consensus crate decides when a [`Change`] may be proposed and
//! when it takes effect.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use thiserror::Error;

use crate::codec::{DecodeError, Reader, Writer};
use crate::config::FaultModel;
use crate::ids::{Epoch, ReplicaId, Slot};
use crate::limits::{BYZANTINE_VOTERS_MAX, FORMAT_VERSION, STANDBYS_MAX, VOTERS_MAX};

/// A membership change. It adds or removes at most one voter, so the quorums before and after it intersect. Replacing a
/// voter takes three changes: add, promote and remove (counterexample "swapped-voter"). The one exception is a
/// [succession](Configuration::heir) in the Byzantine model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Change {
    /// Adds a replica in the next slot as a standby, which receives the log but does not vote.
    AddStandby {
        /// The identity of the new member.
        replica: ReplicaId,
    },
    /// Makes a standby a voter. It keeps its slot.
    Promote {
        /// The standby.
        slot: Slot,
    },
    /// Removes a voter or a standby permanently.
    Remove {
        /// The member to remove.
        slot: Slot,
    },
}

impl Change {
    /// The maximum size of an encoded change.
    pub(crate) const BYTES_MAX: usize = 1 + 16;

    /// Returns the canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::with_capacity(Self::BYTES_MAX);
        Self::write(Some(self), &mut out);
        out.finish()
    }

    /// Decodes a change.
    ///
    /// # Errors
    /// The input has an unknown tag, is truncated or has trailing bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let change = Self::read(&mut reader)?.ok_or(DecodeError::UnknownTag { what: "change", tag: 0 })?;
        reader.finish("change")?;
        Ok(change)
    }

    /// Appends the encoding of an optional change.
    pub(crate) fn write(change: Option<&Change>, out: &mut Writer) {
        match change {
            None => out.u8(0),
            Some(Change::AddStandby { replica }) => out.u8(1).raw(replica.as_bytes()),
            Some(Change::Promote { slot }) => out.u8(2).u32(slot.get()),
            Some(Change::Remove { slot }) => out.u8(3).u32(slot.get()),
        };
    }

    /// Reads an optional change written by [`write`](Self::write).
    pub(crate) fn read(reader: &mut Reader) -> Result<Option<Change>, DecodeError> {
        Ok(match reader.u8("change")? {
            0 => None,
            1 => Some(Change::AddStandby { replica: reader.replica("new standby")? }),
            2 => Some(Change::Promote { slot: Slot::new(reader.u32("slot to promote")?) }),
            3 => Some(Change::Remove { slot: Slot::new(reader.u32("slot to remove")?) }),
            tag => return Err(DecodeError::UnknownTag { what: "change", tag }),
        })
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::AddStandby { replica } => write!(f, "add {replica}"),
            Change::Promote { slot } => write!(f, "promote {slot}"),
            Change::Remove { slot } => write!(f, "remove {slot}"),
        }
    }
}

/// The reason why a [`Change`] cannot be applied to a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Error)]
pub enum ChangeError {
    /// The replica to add is already a member.
    #[error("replica {replica} is already member {slot}")]
    AlreadyMember {
        /// The identity.
        replica: ReplicaId,
        /// The slot of that member.
        slot: Slot,
    },
    /// The member to promote is already a voter.
    #[error("{slot} is already a voter")]
    AlreadyVoter {
        /// The voter.
        slot: Slot,
    },
    /// The member to promote or remove has been removed.
    #[error("{slot} was removed")]
    RemovedSlot {
        /// The slot.
        slot: Slot,
    },
    /// The replica to add was removed earlier and cannot rejoin. It needs a new identity, and so an empty data
    /// directory.
    #[error("replica {replica} was removed from slot {slot} and cannot rejoin")]
    RemovedIdentity {
        /// The identity.
        replica: ReplicaId,
        /// The slot that it had.
        slot: Slot,
    },
    /// The slot was never assigned.
    #[error("{slot} was never given to a replica")]
    UnknownSlot {
        /// The slot.
        slot: Slot,
    },
    /// The change would remove the only voter.
    #[error("{slot} is the last voter")]
    LastVoter {
        /// The voter.
        slot: Slot,
    },
    /// The change would leave a Byzantine service unable to tolerate a fault.
    #[error("a Byzantine service needs at least four voters")]
    TooFewVoters,
    /// The change would exceed [`VOTERS_MAX`] or [`BYZANTINE_VOTERS_MAX`].
    #[error("a service can have at most {VOTERS_MAX} voters, or {BYZANTINE_VOTERS_MAX} in the Byzantine model")]
    TooManyVoters,
    /// The change would exceed [`STANDBYS_MAX`].
    #[error("a service can have at most {} standbys", STANDBYS_MAX)]
    TooManyStandbys,
}

/// The voters, standbys and removed members of one epoch.
///
/// There is at least one voter. Every slot assigned so far is in exactly one of the three groups, and no identity
/// appears twice. Slots and identities are therefore never reused.
///
/// Replacing the voter `r2` takes three epochs:
///
/// ```text
/// epoch  change      voters       standbys  removed
/// e1                 r1 r2 r3
/// e2     add         r1 r2 r3     r4
/// e3     promote r4  r1 r2 r3 r4
/// e4     remove r2   r1 r3 r4               r2
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Configuration {
    epoch: Epoch,
    fault_model: FaultModel,
    // The maps are shared because configurations are cloned often and change rarely.
    voters: Arc<BTreeMap<Slot, ReplicaId>>,
    standbys: Arc<BTreeMap<Slot, ReplicaId>>,
    removed: Arc<BTreeMap<Slot, ReplicaId>>,
}

impl Configuration {
    /// Returns the configuration of the first epoch. `voters` must be non-empty and free of duplicates.
    pub(crate) fn first(fault_model: FaultModel, voters: &[ReplicaId]) -> Self {
        let voters = Arc::new((1..).map(Slot::new).zip(voters.iter().copied()).collect());
        Configuration { epoch: Epoch::FIRST, fault_model, voters, standbys: Arc::default(), removed: Arc::default() }
    }

    /// Returns the epoch, which increases by one with each change.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the fault model.
    pub fn fault_model(&self) -> FaultModel {
        self.fault_model
    }

    /// Returns the voters by slot.
    pub fn voters(&self) -> &BTreeMap<Slot, ReplicaId> {
        &self.voters
    }

    /// Returns the standbys (non-voting members) by slot.
    pub fn standbys(&self) -> &BTreeMap<Slot, ReplicaId> {
        &self.standbys
    }

    /// Returns the removed members by slot.
    pub fn removed(&self) -> &BTreeMap<Slot, ReplicaId> {
        &self.removed
    }

    /// Returns the slot that the next standby will get.
    pub fn next_slot(&self) -> Slot {
        let assigned = self.voters.len() + self.standbys.len() + self.removed.len();
        Slot::new(u32::try_from(assigned + 1).expect("slots fit in u32"))
    }

    /// Returns the voters and then the standbys.
    pub fn members(&self) -> impl Iterator<Item = (Slot, ReplicaId)> + '_ {
        self.voters.iter().chain(self.standbys.iter()).map(|(slot, replica)| (*slot, *replica))
    }

    /// Returns the voter in `slot`.
    pub fn voter(&self, slot: Slot) -> Option<ReplicaId> {
        self.voters.get(&slot).copied()
    }

    /// Returns the voter or standby in `slot`.
    pub fn member(&self, slot: Slot) -> Option<ReplicaId> {
        self.voter(slot).or_else(|| self.standbys.get(&slot).copied())
    }

    /// Returns the slot of `replica`, if it is a voter or a standby.
    pub fn slot_of(&self, replica: ReplicaId) -> Option<Slot> {
        self.members().find(|(_, id)| *id == replica).map(|(slot, _)| slot)
    }

    /// Returns true if the member in `slot` has been removed.
    pub fn is_removed(&self, slot: Slot) -> bool {
        self.removed.contains_key(&slot)
    }

    /// Returns the size of a quorum.
    pub fn quorum(&self) -> usize {
        let quorum = self.fault_model.quorum(self.voters.len());
        if crate::planted!("quorum-too-small") && quorum > 1 {
            return quorum - 1;
        }
        quorum
    }

    /// Returns the number of voters that may fail.
    pub fn tolerated(&self) -> usize {
        self.fault_model.tolerated(self.voters.len())
    }

    /// Returns the number of voters that may send false information. Any larger group includes a correct voter.
    pub fn liars_max(&self) -> usize {
        if self.fault_model == FaultModel::Byzantine { self.tolerated() } else { 0 }
    }

    /// Returns true if `slots` contains a quorum. Duplicates and non-voters are ignored.
    pub fn is_quorum(&self, slots: impl IntoIterator<Item = Slot>) -> bool {
        let voting: BTreeSet<Slot> = slots.into_iter().filter(|slot| self.voters.contains_key(slot)).collect();
        voting.len() >= self.quorum()
    }

    /// Returns the highest value that a quorum of voters has reached. `reached` gives each voter's value, and `None`
    /// counts as the default, which must be the lowest value.
    pub fn reached_by_quorum<T: Ord + Default + Copy>(&self, reached: impl Fn(Slot) -> Option<T>) -> T {
        // Empty unless the planted bug is enabled.
        let miscounted = self.standbys.keys().filter(|_| crate::planted!("standby-counted"));
        let mut values = [T::default(); BYZANTINE_VOTERS_MAX];
        for (value, slot) in values.iter_mut().zip(self.voters.keys().chain(miscounted)) {
            *value = reached(*slot).unwrap_or_default();
        }
        // In descending order, a quorum of voters has at least the value in the quorum's last place.
        let members = BYZANTINE_VOTERS_MAX.min(self.voters.len() + self.standbys.len());
        values[..members].sort_unstable_by(|left, right| right.cmp(left));
        values[self.quorum() - 1]
    }

    /// Returns the voter after `slot` in round-robin order.
    pub fn successor(&self, slot: Slot) -> Slot {
        let following = Slot::new(slot.get().saturating_add(1));
        let next_voter = self.voters.range(following..).next();
        let (successor, _) = next_voter.or_else(|| self.voters.first_key_value()).expect("a configuration has a voter");
        *successor
    }

    /// Returns true if this configuration already reflects `change`. This makes it safe to retry a request for a
    /// change.
    pub fn holds(&self, change: &Change) -> bool {
        match change {
            Change::AddStandby { replica } => self.slot_of(*replica).is_some(),
            Change::Promote { slot } => self.voters.contains_key(slot),
            Change::Remove { slot } => self.removed.contains_key(slot),
        }
    }

    /// Returns the standby that takes the vote of the member that `change` removes. That is the newest standby, if the
    /// member is one of the four voters of a Byzantine service.
    ///
    /// Such a *succession* keeps the owner of both replicas from holding two of five votes, with which it could stop the
    /// service. It is safe because the voters of one epoch alone decide each block of a Byzantine service. It gives a
    /// meaning to a change that is otherwise invalid, because [`Change`] is released and cannot gain a variant. Releases
    /// before 0.1.3 cannot follow it, so consensus accepts it only from a council.
    pub fn heir(&self, change: &Change) -> Option<Slot> {
        let is_needed = self.fault_model == FaultModel::Byzantine
            && self.voters.len() == *self.fault_model.voter_range().start()
            && matches!(change, Change::Remove { slot } if self.voters.contains_key(slot));
        if !is_needed {
            return None;
        }
        self.standbys.keys().next_back().copied()
    }

    /// Returns the configuration after `change`.
    ///
    /// # Errors
    /// The change is invalid, or the configuration already [`holds`](Self::holds) it.
    pub fn apply(&self, change: &Change) -> Result<Configuration, ChangeError> {
        let mut next = self.clone();
        next.epoch = Epoch::new(self.epoch.get().saturating_add(1));
        match *change {
            Change::AddStandby { replica } => {
                if let Some(slot) = self.slot_of(replica) {
                    return Err(ChangeError::AlreadyMember { replica, slot });
                }
                if let Some((slot, _)) = self.removed.iter().find(|(_, id)| **id == replica) {
                    return Err(ChangeError::RemovedIdentity { replica, slot: *slot });
                }
                if self.standbys.len() >= STANDBYS_MAX {
                    return Err(ChangeError::TooManyStandbys);
                }
                Arc::make_mut(&mut next.standbys).insert(self.next_slot(), replica);
            }
            Change::Promote { slot } => {
                let replica =
                    Arc::make_mut(&mut next.standbys).remove(&slot).ok_or_else(|| self.not_a_standby(slot))?;
                if self.voters.len() >= *self.fault_model.voter_range().end() {
                    return Err(ChangeError::TooManyVoters);
                }
                Arc::make_mut(&mut next.voters).insert(slot, replica);
            }
            Change::Remove { slot } => {
                let has_fewest_voters = self.voters.len() == *self.fault_model.voter_range().start();
                if let Some(heir) = self.heir(change) {
                    if let Some(replica) = Arc::make_mut(&mut next.standbys).remove(&heir) {
                        Arc::make_mut(&mut next.voters).insert(heir, replica);
                    }
                } else if has_fewest_voters && self.voter(slot).is_some() {
                    let is_last = self.voters.len() == 1;
                    return Err(if is_last { ChangeError::LastVoter { slot } } else { ChangeError::TooFewVoters });
                }

                let voter = Arc::make_mut(&mut next.voters).remove(&slot);
                let member = voter.or_else(|| Arc::make_mut(&mut next.standbys).remove(&slot));
                let replica = member.ok_or_else(|| self.not_a_standby(slot))?;
                Arc::make_mut(&mut next.removed).insert(slot, replica);
            }
        }
        Ok(next)
    }

    /// Returns the error for a slot that is not a standby.
    fn not_a_standby(&self, slot: Slot) -> ChangeError {
        if self.voters.contains_key(&slot) {
            ChangeError::AlreadyVoter { slot }
        } else if self.removed.contains_key(&slot) {
            ChangeError::RemovedSlot { slot }
        } else {
            ChangeError::UnknownSlot { slot }
        }
    }

    /// Returns the canonical encoding, which lists the state and identity of every slot ever assigned.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        out.u16(FORMAT_VERSION).u64(self.epoch.get()).u8(self.fault_model.tag()).u32(self.next_slot().get() - 1);
        for number in 1..self.next_slot().get() {
            let slot = Slot::new(number);
            let (state, replica) = match (self.voters.get(&slot), self.standbys.get(&slot), self.removed.get(&slot)) {
                (Some(replica), _, _) => (VOTER, replica),
                (None, Some(replica), _) => (STANDBY, replica),
                (None, None, Some(replica)) => (REMOVED, replica),
                (None, None, None) => unreachable!("{slot} is not assigned"),
            };
            out.u8(state).raw(replica.as_bytes());
        }
        out.finish()
    }

    /// Decodes a configuration.
    ///
    /// # Errors
    /// The input is malformed, has a later format version, or describes an invalid membership.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        reader.version("configuration")?;
        let epoch = reader.epoch("configuration epoch")?;
        let fault_model = FaultModel::from_tag(reader.u8("fault model")?)?;
        let count = reader.u32("slot count")?;

        let mut voters = BTreeMap::new();
        let mut standbys = BTreeMap::new();
        let mut removed = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for slot in (1..=count).map(Slot::new) {
            let state = reader.u8("slot state")?;
            let replica = reader.replica("slot identity")?;
            if !seen.insert(replica) {
                return Err(DecodeError::OutOfRange { what: "identity in two slots" });
            }
            match state {
                VOTER => voters.insert(slot, replica),
                STANDBY => standbys.insert(slot, replica),
                REMOVED => removed.insert(slot, replica),
                tag => return Err(DecodeError::UnknownTag { what: "slot state", tag }),
            };
        }
        reader.finish("configuration")?;

        if !fault_model.voter_range().contains(&voters.len()) {
            return Err(DecodeError::OutOfRange { what: "number of voters" });
        }
        if standbys.len() > STANDBYS_MAX {
            return Err(DecodeError::OutOfRange { what: "number of standbys" });
        }
        if epoch < Epoch::FIRST {
            return Err(DecodeError::OutOfRange { what: "configuration epoch" });
        }
        Ok(Configuration {
            epoch,
            fault_model,
            voters: voters.into(),
            standbys: standbys.into(),
            removed: removed.into(),
        })
    }
}

const VOTER: u8 = 1;
const STANDBY: u8 = 2;
const REMOVED: u8 = 3;

impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} voters", self.epoch)?;
        self.voters.keys().try_for_each(|slot| write!(f, " {slot}"))?;
        if !self.standbys.is_empty() {
            f.write_str(" standbys")?;
            self.standbys.keys().try_for_each(|slot| write!(f, " {slot}"))?;
        }
        Ok(())
    }
}
