//! What a replica believes of a peer. The fault model selects the policy once, when the engine starts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use lockstep_engine::PeerMessage;
use lockstep_proof::{History, PublicKey};
use lockstep_replica_ingress::queue::CoreStopped;
use lockstep_replica_net::listen::ConnectionPermit;
use lockstep_types::{Epoch, ReplicaId, ServiceId, Slot};
use lockstep_wire::{limits, v1};

use super::byzantine::{self, ByzantinePeers};
use super::members::Members;
use super::{HelloError, lock};
use crate::core::CoreHandle;

/// The rules for a peer's Hello, its addresses and its messages.
pub(crate) enum Admission {
    /// A peer is who it says, and its messages go straight to the engine.
    Crash {
        /// The member that last advertised each address.
        advertised: Mutex<BTreeMap<String, Slot>>,
    },
    /// A peer proves its key, has a fixed share of resources, and signs its messages.
    Byzantine(ByzantinePeers),
}

impl Admission {
    /// Selects the policy for an engine. Only a Byzantine one has a history of certificates.
    pub fn new(service: ServiceId, history: Option<&History>) -> Self {
        match history {
            None => Admission::Crash { advertised: Mutex::default() },
            Some(history) => Admission::Byzantine(ByzantinePeers::new(service, history.clone())),
        }
    }

    /// Returns whether one peer's word counts. If not, a removal also takes effect at once, because it is certified.
    pub(super) fn trusts_peers(&self) -> bool {
        matches!(self, Admission::Crash { .. })
    }

    /// Checks the sender of a Hello against the key that it has proved.
    pub(super) fn authenticate(&self, hello: &v1::PeerHello, key: Option<PublicKey>) -> Result<(), HelloError> {
        match self {
            Admission::Crash { .. } => Ok(()),
            Admission::Byzantine(_) => byzantine::authenticate(hello, key),
        }
    }

    /// Returns the slot of the replica that sent a Hello.
    pub(super) fn slot_of(
        &self,
        members: &Members,
        service: ServiceId,
        replica: ReplicaId,
        hello: &v1::PeerHello,
    ) -> Result<Slot, HelloError> {
        let claimed = Slot::new(hello.slot);
        let highest_block_view = hello.holds.and_then(|holds| holds.view);
        let has_had_blocks = highest_block_view.is_some_and(|view| view.round > 0);
        match (self, members.slot_of(service, replica)) {
            // The sender joined while this replica was behind. Refusing it could keep this replica from ever catching
            // up (counterexample "ambiguous-leader"). A Byzantine peer has to prove its epoch before its Hello instead.
            (Admission::Crash { .. }, Err(HelloError::NotMember { .. }))
                if members.predate(claimed, Epoch::new(hello.epoch), has_had_blocks) =>
            {
                Ok(claimed)
            }
            (Admission::Byzantine(_), Ok(slot)) if slot != claimed => {
                Err(HelloError::WrongSlot { replica, claimed, slot })
            }
            (_, known) => known,
        }
    }

    /// Admits a member's incoming stream, and records the address that it advertises.
    pub(super) fn admit_stream(
        &self,
        slot: Slot,
        permit: &Arc<ConnectionPermit>,
        hello: &v1::PeerHello,
    ) -> Result<(), HelloError> {
        match self {
            Admission::Crash { advertised } => {
                lock(advertised).insert(hello.peer_address.clone(), slot);
            }
            Admission::Byzantine(peers) => peers.admit_stream(slot, permit, hello)?,
        }
        Ok(())
    }

    /// Records an address that a member has advertised to `relayer`, and returns whether to dial it. What a member has
    /// told this replica itself takes precedence.
    pub(super) fn admit_relayed_address(&self, relayer: Slot, slot: Slot, address: &str) -> bool {
        match self {
            Admission::Crash { advertised } => {
                lock(advertised).entry(address.to_owned()).or_insert(slot);
                true
            }
            Admission::Byzantine(peers) => peers.admit_relayed_address(relayer, slot, address),
        }
    }

    /// Returns the members that may have this address.
    pub(super) fn advertisers_of(&self, address: &str) -> Vec<Slot> {
        match self {
            Admission::Crash { advertised } => lock(advertised).get(address).copied().into_iter().collect(),
            Admission::Byzantine(peers) => peers.advertisers_of(address),
        }
    }

    /// Forgets the addresses of former members. Those of the Byzantine model follow its history.
    pub(super) fn retain(&self, may_be_member: impl Fn(&Slot) -> bool) {
        if let Admission::Crash { advertised } = self {
            lock(advertised).retain(|_, slot| may_be_member(slot));
        }
    }

    /// Returns the most messages that one frame may have.
    pub(super) fn frame_messages_max(&self) -> usize {
        if self.trusts_peers() { usize::MAX } else { limits::FRAME_PEER_MESSAGES_MAX }
    }

    /// Queues a member's messages for the core thread.
    pub(super) async fn deliver(
        &self,
        core: &CoreHandle,
        from: Slot,
        messages: Vec<(Epoch, PeerMessage)>,
        bytes: usize,
    ) -> Result<(), CoreStopped> {
        match self {
            Admission::Crash { .. } => core.peers(from, messages, bytes).await,
            Admission::Byzantine(peers) => {
                let permit = peers.batch_permit(from).await;
                let events = peers.verify(from, messages).await;
                core.verified(from, events, bytes, permit).await
            }
        }
    }
}
