//! The admission of peers and of their messages in the Byzantine model, where a member may be hostile.
//!
//! A peer must prove the key of the member that it claims to be. Each member then gets a fixed share of connections,
//! dialled addresses, verification threads and space in the core thread's queue, so it cannot crowd out the others.
//!
//! One message of a hostile peer can hold thousands of signatures, and no vote of another peer should wait behind it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_bft::{Fault, verify_messages};
use lockstep_engine::{Event, PeerMessage};
use lockstep_proof::{Ed25519, History, PublicKey};
use lockstep_replica_net::listen::ConnectionPermit;
use lockstep_replica_net::threads::blocking;
use lockstep_types::{Epoch, ServiceId, Slot};
use lockstep_wire::{convert, v1};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::{HelloError, lock};

/// The incoming connections of one member. It needs one, and briefly one more for each further address that it dials.
const CONNECTIONS_MAX: usize = 4;
/// The batches of one member that are being verified or wait for the core thread.
const BATCHES_MAX: usize = 2;
/// The shortest interval between two changes of the addresses that a member states.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before each `SyncEpochs` call of a caller that is not a known member. Such calls run one at a time.
const STRANGER_PAUSE: Duration = Duration::from_millis(10);
/// The length limit of an address in a Hello: a DNS name and a port.
const ADDRESS_BYTES_MAX: usize = 260;

/// The part of the peer table that only the Byzantine model has.
pub(crate) struct ByzantinePeers {
    service: ServiceId,
    /// Shared with the clients' verification, so that a frame is checked once.
    pub verifier: Arc<Ed25519>,
    /// A copy of the engine's history.
    history: watch::Sender<Arc<History>>,
    shares: Mutex<BTreeMap<Slot, Share>>,
    /// The one permit that all callers share who are not known members.
    strangers: Arc<Semaphore>,
}

/// What one member occupies.
struct Share {
    connections: Vec<Arc<ConnectionPermit>>,
    /// Has [`BATCHES_MAX`] permits.
    batches: Arc<Semaphore>,
    /// The peer address and the direct address that the member last stated, and the time at which they changed.
    addresses: Option<([String; 2], Instant)>,
    /// The peer address that the member last stated for each other one, and the time at which it changed.
    relayed: BTreeMap<Slot, (String, Instant)>,
}

impl Default for Share {
    fn default() -> Self {
        let batches = Arc::new(Semaphore::new(BATCHES_MAX));
        Share { connections: Vec::new(), batches, addresses: None, relayed: BTreeMap::new() }
    }
}

impl ByzantinePeers {
    pub fn new(service: ServiceId, history: History) -> Self {
        let history = watch::Sender::new(Arc::new(history));
        let strangers = Arc::new(Semaphore::new(1));
        ByzantinePeers { service, verifier: Arc::default(), history, shares: Mutex::default(), strangers }
    }

    pub fn history(&self) -> Arc<History> {
        Arc::clone(&self.history.borrow())
    }

    /// Returns a receiver for which the current history counts as a change.
    pub fn watch_history(&self) -> watch::Receiver<Arc<History>> {
        let mut history = self.history.subscribe();
        history.mark_changed();
        history
    }

    /// Copies the engine's history if it has grown.
    pub fn update_history(&self, history: &History) {
        let known = self.history.borrow().newest().epoch();
        if known != history.newest().epoch() {
            self.history.send_replace(Arc::new(history.clone()));
            lock(&self.shares).retain(|slot, _| !history.newest().is_removed(*slot));
        }
    }

    /// Charges an incoming stream and its addresses to a member.
    pub(super) fn admit_stream(
        &self,
        slot: Slot,
        permit: &Arc<ConnectionPermit>,
        hello: &v1::PeerHello,
    ) -> Result<(), HelloError> {
        let mut shares = lock(&self.shares);
        let share = shares.entry(slot).or_default();
        share.connections.retain(|permit| !permit.has_ended());
        assert!(share.connections.len() <= CONNECTIONS_MAX, "a member stays within its share of connections");
        // A connection is pinned by its first stream.
        if permit.is_pinned() || share.connections.len() == CONNECTIONS_MAX {
            return Err(HelloError::OverShare { slot, reason: "has too many open streams" });
        }

        let stated = [hello.peer_address.clone(), hello.direct_address.clone()];
        match &share.addresses {
            Some((known, _)) if *known == stated => {}
            Some((_, since)) if since.elapsed() < MOVE_INTERVAL => {
                return Err(HelloError::OverShare { slot, reason: "changes its address too often" });
            }
            _ => share.addresses = Some((stated, Instant::now())),
        }
        share.connections.push(Arc::clone(permit));
        Ok(())
    }

    /// Returns the members that currently advertise an address. One member cannot withdraw the address of another.
    pub(super) fn advertisers_of(&self, address: &str) -> Vec<Slot> {
        let advertises = |share: &Share| share.addresses.as_ref().is_some_and(|([peer, _], _)| peer == address);
        lock(&self.shares).iter().filter(|(_, share)| advertises(share)).map(|(slot, _)| *slot).collect()
    }

    /// Records the address that `relayer` states for another member. It may be false, so it replaces only what the same
    /// member has stated before. Returns false if the address is refused.
    pub(super) fn admit_relayed_address(&self, relayer: Slot, slot: Slot, address: &str) -> bool {
        let history = self.history();
        if !is_valid_address(address) || history.newest().member(slot).is_none() {
            return false;
        }

        let mut shares = lock(&self.shares);
        let relayed = &mut shares.entry(relayer).or_default().relayed;
        relayed.retain(|slot, _| history.newest().member(*slot).is_some());
        match relayed.get(&slot) {
            Some((known, _)) if known == address => {}
            Some((_, since)) if since.elapsed() < MOVE_INTERVAL => return false,
            _ => {
                relayed.insert(slot, (address.to_owned(), Instant::now()));
            }
        }
        true
    }

    /// Returns the members for which some member has relayed this address.
    pub(super) fn alleged_owners_of(&self, address: &str) -> Vec<Slot> {
        let shares = lock(&self.shares);
        let relayed = shares.values().flat_map(|share| &share.relayed);
        relayed.filter(|(_, (known, _))| known == address).map(|(slot, _)| *slot).collect()
    }

    /// Waits until a member may submit another batch of messages.
    pub(super) async fn batch_permit(&self, slot: Slot) -> OwnedSemaphorePermit {
        let batches = Arc::clone(&lock(&self.shares).entry(slot).or_default().batches);
        batches.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Waits until the owner of `key` may exchange membership changes. Anyone can make a key, so strangers have a
    /// common rate limit, which does not delay the members.
    pub(super) async fn epochs_permit(&self, key: PublicKey) -> OwnedSemaphorePermit {
        if let Some(slot) = self.history().newest().slot_of(key.replica_id()) {
            return self.batch_permit(slot).await;
        }
        let permit = Arc::clone(&self.strangers).acquire_owned().await.expect("the semaphore is never closed");
        tokio::time::sleep(STRANGER_PAUSE).await;
        permit
    }

    /// Verifies the signatures of a member's messages in one batch, and returns the events in the order of the
    /// messages.
    ///
    /// Each batch runs on a thread of its own. A shared thread would make every vote wait behind the thousands of
    /// signatures that a hostile member can put into one message.
    pub(super) async fn verify(&self, from: Slot, messages: Vec<(Epoch, PeerMessage)>) -> Vec<Result<Event, Fault>> {
        let service = self.service;
        let verifier = Arc::clone(&self.verifier);
        let has_signatures = messages.iter().any(|(_, message)| matches!(message, PeerMessage::Byzantine(_)));
        let work = move || verify_batch(service, &verifier, from, messages);
        if has_signatures { blocking(work).await } else { work() }
    }
}

/// Returns an event or a fault for each message. Those other than [`PeerMessage::Byzantine`] pass unchecked.
fn verify_batch(
    service: ServiceId,
    verifier: &Ed25519,
    from: Slot,
    messages: Vec<(Epoch, PeerMessage)>,
) -> Vec<Result<Event, Fault>> {
    let signed = messages.iter().filter_map(|(_, message)| match message {
        // Consensus may keep a message, and a slice would keep the whole frame in memory.
        PeerMessage::Byzantine(bytes) => Some(Bytes::copy_from_slice(bytes)),
        _ => None,
    });
    let mut results = verify_messages(service, verifier, signed).into_iter();

    let mut events = Vec::with_capacity(messages.len());
    for (epoch, message) in messages {
        let event = match message {
            PeerMessage::Byzantine(_) => {
                let result = results.next().expect("each message has a result");
                result.map(|message| Event::Verified { from, message })
            }
            message => Ok(Event::Peer { from, epoch, message }),
        };
        events.push(event);
    }
    assert!(results.next().is_none(), "each result belongs to a signed message");
    events
}

/// Checks that the sender of a Hello has proved the key of the replica that it names, and that its addresses can be
/// logged and passed on to clients.
pub(super) fn authenticate(hello: &v1::PeerHello, key: Option<PublicKey>) -> Result<(), HelloError> {
    let replica = convert::replica_id("replica_id", &hello.replica_id)?;
    if key.map(|key| key.replica_id()) != Some(replica) {
        return Err(HelloError::WrongKey { replica });
    }
    let addresses = [&hello.client_address, &hello.peer_address, &hello.direct_address];
    if !addresses.into_iter().all(|address| is_valid_address(address)) {
        return Err(HelloError::InvalidAddress { replica });
    }
    Ok(())
}

fn is_valid_address(text: &str) -> bool {
    text.len() <= ADDRESS_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests;
