//! Communication with the other replicas.
//!
//! Each pair of replicas has two gRPC streams, one opened by each side. A replica sends messages on the stream
//! that it opened ([`dial`]) and receives them on the other ([`serve`]). Delivery is best effort: messages to a
//! disconnected or slow peer are dropped ([`send_queue`]), and the protocol retransmits. Only [`express`] messages
//! travel against the direction of a stream.
//!
//! A stream starts with a Hello that identifies the caller and carries its boot report. The callee checks the protocol
//! version, the service, membership and rollback, then replies with its own Hello or refuses. Only the Hello ties an
//! address to a replica, so addresses can be listed in any order and can move between replicas.
//!
//! The protocol version in a Hello is the service's feature level. A release that does not support the level therefore
//! refuses the stream, even if it predates feature levels.
//!
//! In the Byzantine model the streams run over TLS, and a Hello counts only with the member's key ([`byzantine`]). The
//! two sides first exchange the membership changes that either lacks ([`epochs`]). [`admission`] has the policy
//! of each model.

mod admission;
mod byzantine;
pub(crate) mod convert;
mod dial;
mod dns;
mod epochs;
mod express;
mod hello_limit;
mod hints;
mod members;
mod prepare;
mod report;
mod send_queue;
mod serve;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_engine::{BootReport, MembershipStatus, Outgoing, Rollback};
use lockstep_proof::PublicKey;
use lockstep_types::{AnnouncedLevels, Configuration, FeatureLevel, ReplicaId, ServiceId, Slot};
use lockstep_wire::{Leader, convert as wire, v1};
use thiserror::Error;

pub(crate) use admission::Admission;
use byzantine::ByzantinePeers;
pub(crate) use dial::{dial_all, dial_back};
pub(crate) use express::Arrivals;
pub(crate) use hello_limit::HelloLimit;
pub(crate) use hints::suggest;
pub(crate) use prepare::{active_limits, ask_to_prepare, prepare_here, serve as serve_prepare};
pub(crate) use report::fetch as fetch_report;
pub(crate) use send_queue::SendQueue;
pub(crate) use serve::PeerService;

use crate::core::{CoreHandle, PeerProcess};
use crate::metrics::Metrics;
use members::Members;

/// The polling interval of [`Peers::until_disconnected`].
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// This replica's view of the other members: their identities, addresses, streams and send queues.
pub(crate) struct Peers {
    service: ServiceId,
    me: ReplicaId,
    slot: Slot,
    report: BootReport,
    addresses: Addresses,
    metrics: Arc<Metrics>,
    /// The highest feature level that this replica has applied.
    level: AtomicU16,
    /// The highest level to which this replica lets the service rise.
    permitted_level: FeatureLevel,
    members: Mutex<Members>,
    send_queues: Mutex<BTreeMap<Slot, Arc<SendQueue>>>,
    info: Mutex<BTreeMap<Slot, PeerInfo>>,
    /// The open incoming streams of each member.
    incoming: Mutex<BTreeMap<Slot, Vec<Arrivals>>>,
    /// The addresses that have a dialling task.
    dialled: Mutex<BTreeSet<String>>,
    /// The address at which an outgoing stream last reached each member.
    reached: Mutex<BTreeMap<Slot, String>>,
    admission: Admission,
}

/// The addresses that this replica advertises. An empty string means none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Addresses {
    pub client: String,
    pub peer: String,
}

/// The details from a member's latest Hello.
#[derive(Clone, Debug, Default)]
struct PeerInfo {
    boot: u64,
    client_address: String,
    peer_address: String,
}

/// The reason for refusing a peer stream.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum HelloError {
    #[error(
        "replica {replica} speaks peer protocol {theirs}, newer than {ours}, the latest that this replica supports; \
         upgrade this replica, or downgrade the other one"
    )]
    Newer { replica: ReplicaId, theirs: u32, ours: u32 },
    #[error(
        "replica {replica} supports only feature level {supported}, but the service uses level {level}; \
         upgrade that replica to the release that the others run"
    )]
    Older { replica: ReplicaId, supported: FeatureLevel, level: FeatureLevel },
    #[error(
        "replica {replica} belongs to service {theirs}, but this replica belongs to {ours}; \
         list only members of the same service in --peers"
    )]
    OtherService { replica: ReplicaId, theirs: String, ours: ServiceId },
    #[error("replica {replica} is not a member of service {service}; add it as a standby with `lockstep members add`")]
    NotMember { replica: ReplicaId, service: ServiceId },
    #[error(
        "replica {replica} ({slot}) was removed from service {service} and cannot rejoin; \
         give it an empty data directory, so that it joins as a new replica"
    )]
    Removed { replica: ReplicaId, slot: Slot, service: ServiceId },
    #[error(
        "the data of replica {replica} was rolled back: {rollback}; its volume is an old copy, or its disk lost synced \
         writes; give it an empty data directory, never a restored or cloned one"
    )]
    RolledBack { replica: ReplicaId, rollback: Rollback },
    #[error("the peer claims to be replica {replica}, but it does not have that replica's key")]
    WrongKey { replica: ReplicaId },
    #[error(
        "replica {replica} claims to be {claimed}, but it is {slot}; \
         give it an empty data directory, so that it joins as a new replica"
    )]
    WrongSlot { replica: ReplicaId, claimed: Slot, slot: Slot },
    #[error("replica {replica} advertises an invalid address; check its --advertise-client and --advertise-peer")]
    InvalidAddress { replica: ReplicaId },
    #[error("{slot} {reason}")]
    OverShare { slot: Slot, reason: &'static str },
    #[error("the replica is shutting down")]
    Stopping,
    #[error("malformed Hello: {0}")]
    Malformed(#[from] lockstep_wire::WireError),
}

fn announced_levels(hello: &v1::PeerHello) -> AnnouncedLevels {
    let level = |number: u32| FeatureLevel::new(u16::try_from(number).unwrap_or(u16::MAX));
    // A release that predates feature levels leaves the field at 0, and supports the base level.
    let levels = AnnouncedLevels::from(level(hello.supported_level).max(FeatureLevel::BASE));
    if hello.permitted_level == 0 { levels } else { levels.held_at(level(hello.permitted_level)) }
}

impl From<HelloError> for tonic::Status {
    fn from(error: HelloError) -> Self {
        match error {
            HelloError::Malformed(_) | HelloError::InvalidAddress { .. } => {
                tonic::Status::invalid_argument(error.to_string())
            }
            // This is the only code that makes the receiver retire.
            HelloError::RolledBack { .. } => tonic::Status::data_loss(error.to_string()),
            HelloError::Stopping | HelloError::OverShare { .. } => tonic::Status::unavailable(error.to_string()),
            HelloError::Newer { .. }
            | HelloError::Older { .. }
            | HelloError::OtherService { .. }
            | HelloError::NotMember { .. }
            | HelloError::WrongKey { .. }
            | HelloError::WrongSlot { .. }
            | HelloError::Removed { .. } => tonic::Status::failed_precondition(error.to_string()),
        }
    }
}

/// The replica at the other end of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remote {
    /// This replica itself.
    Myself,
    /// Another member.
    Member(PeerProcess),
}

impl Peers {
    /// Creates the peer table of replica `me`, starting from the genesis configuration `first`.
    pub fn new(
        service: ServiceId,
        (me, slot, report): (ReplicaId, Slot, BootReport),
        first: Configuration,
        addresses: Addresses,
        admission: Admission,
        metrics: Arc<Metrics>,
    ) -> Self {
        let own = PeerInfo { boot: report.boot, client_address: addresses.client.clone(), ..PeerInfo::default() };
        let info = BTreeMap::from([(slot, own)]);
        Peers {
            service,
            me,
            slot,
            report,
            addresses,
            metrics,
            level: AtomicU16::new(FeatureLevel::BASE.get()),
            permitted_level: FeatureLevel::LATEST,
            members: Mutex::new(Members::of(first)),
            send_queues: Mutex::default(),
            info: Mutex::new(info),
            incoming: Mutex::default(),
            dialled: Mutex::default(),
            reached: Mutex::default(),
            admission,
        }
    }

    /// Tells the peers that this replica lets the service rise only to `level`.
    pub fn permitting(self, level: FeatureLevel) -> Self {
        Peers { permitted_level: level, ..self }
    }

    pub fn byzantine(&self) -> Option<&ByzantinePeers> {
        if let Admission::Byzantine(peers) = &self.admission { Some(peers) } else { None }
    }

    /// Returns whether a certified change has removed this replica, which must then stop using its key.
    pub fn has_lost_key(&self) -> bool {
        if self.admission.trusts_peers() {
            return false;
        }
        lock(&self.members).newest().removed().values().any(|removed| *removed == self.me)
    }

    /// Applies a new membership and drops the queues and addresses of removed members.
    pub fn update(&self, membership: &MembershipStatus) {
        let members = Members::from_status(membership);
        let slots: BTreeSet<Slot> = members.slots().collect();
        let next_slot = members.newest().next_slot();
        *lock(&self.members) = members;

        // Keep slots that are not assigned here yet. They belong to members that this replica has not learned of.
        let may_be_member = |slot: &Slot| slots.contains(slot) || *slot >= next_slot;
        self.admission.retain(may_be_member);
        lock(&self.send_queues).retain(|slot, _| may_be_member(slot));
    }

    /// Queues a message. Returns false and drops the message if the peer is not connected or its queue is full.
    pub fn send(&self, outgoing: Outgoing) -> bool {
        let to = outgoing.to;
        let send_queue = lock(&self.send_queues).get(&to).cloned();
        let is_queued = match send_queue {
            Some(send_queue) => send_queue.push(outgoing),
            None => false,
        };
        if !is_queued {
            self.metrics.peer_traffic.observe_failure(to);
        }
        is_queued
    }

    /// Counts messages that a stream has taken for a member.
    fn count_sent(&self, to: Slot, messages: &[v1::PeerMessage]) {
        let bytes = messages.iter().map(prost::Message::encoded_len).sum();
        self.metrics.peer_traffic.observe_sent(to, bytes);
    }

    /// Returns a member's send queue, creating it if necessary.
    pub fn send_queue(&self, slot: Slot) -> Arc<SendQueue> {
        let mut send_queues = lock(&self.send_queues);
        let queue = send_queues.entry(slot).or_insert_with(|| Arc::new(SendQueue::new(&self.metrics)));
        Arc::clone(queue)
    }

    /// Records that an incoming stream from this member opened.
    pub fn stream_opened(&self, slot: Slot, stream: &Arrivals) {
        lock(&self.incoming).entry(slot).or_default().push(stream.clone());
    }

    /// Records that an incoming stream from this member ended. Returns true if it was the last one.
    pub fn stream_closed(&self, slot: Slot, stream: &Arrivals) -> bool {
        let mut incoming = lock(&self.incoming);
        let streams = incoming.get_mut(&slot).expect("the stream was registered");
        let open_before = streams.len();
        streams.retain(|other| !other.is(stream));
        assert_eq!(streams.len() + 1, open_before, "a stream opens once and ends once");
        streams.is_empty()
    }

    /// Returns a number that changes whenever bytes arrive from this member, or `None` if it has no incoming stream.
    pub fn arrivals(&self, slot: Slot) -> Option<u64> {
        let incoming = lock(&self.incoming);
        let streams = incoming.get(&slot)?;
        streams.iter().map(Arrivals::count).reduce(u64::wrapping_add)
    }

    /// Returns whether an outgoing stream to this member is open.
    pub fn is_connected(&self, slot: Slot) -> bool {
        lock(&self.send_queues).get(&slot).is_some_and(|send_queue| send_queue.is_connected())
    }

    /// Waits until no outgoing stream to this member is open.
    pub async fn until_disconnected(&self, slot: Slot) {
        while self.is_connected(slot) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the slot is a member's, or may turn out to be one once this replica catches up.
    pub fn may_be_member(&self, slot: Slot) -> bool {
        let members = lock(&self.members);
        slot >= members.newest().next_slot() || members.slots().any(|member| member == slot)
    }

    /// Returns whether all other members are connected.
    pub fn all_connected(&self) -> bool {
        self.config().members().all(|(slot, _)| slot == self.slot || self.is_connected(slot))
    }

    /// Returns whether no other member is connected.
    pub fn is_alone(&self) -> bool {
        !lock(&self.send_queues).values().any(|send_queue| send_queue.is_connected())
    }

    pub fn service(&self) -> ServiceId {
        self.service
    }

    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// Returns the newest configuration that this replica knows.
    pub fn config(&self) -> Configuration {
        lock(&self.members).newest().clone()
    }

    /// Reserves an address for the caller's dialling task. Returns false if it is already reserved.
    pub fn claim_address(&self, address: &str) -> bool {
        lock(&self.dialled).insert(address.to_owned())
    }

    /// Releases the reservation of an address.
    pub fn release_address(&self, address: &str) {
        let was_claimed = lock(&self.dialled).remove(address);
        assert!(was_claimed, "only the task that has claimed an address releases it");
    }

    /// Returns the members that may have this address.
    pub fn advertisers_of(&self, address: &str) -> Vec<Slot> {
        let mut slots = self.admission.advertisers_of(address);
        if let Some(byzantine) = self.byzantine() {
            // An address of a connected member is not dialled, so a lie could otherwise hide that of another member.
            let alleged = byzantine.alleged_owners_of(address);
            slots.extend(alleged.into_iter().filter(|slot| !self.is_connected(*slot)));
        }
        slots.retain(|slot| self.may_be_member(*slot));
        slots
    }

    /// Records the address of an outgoing stream to this member.
    pub fn record_reached(&self, slot: Slot, address: &str) {
        lock(&self.reached).insert(slot, address.to_owned());
    }

    /// Returns the peer address of a member, if an outgoing stream to it is open.
    pub fn address_of(&self, slot: Slot) -> Option<String> {
        let address = lock(&self.reached).get(&slot).cloned()?;
        if self.is_connected(slot) { Some(address) } else { None }
    }

    /// Records the service's feature level. A lower level, as during a rebuild of the state, is ignored.
    pub fn raise_level(&self, level: FeatureLevel) {
        self.level.fetch_max(level.get(), Ordering::Relaxed);
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::new(self.level.load(Ordering::Relaxed))
    }

    /// Checks that a peer supports the service's feature level and, in the Byzantine model, has not been removed. Open
    /// streams repeat this check for each frame.
    pub fn check_peer(&self, peer: &PeerProcess) -> Result<(), HelloError> {
        let level = self.level();
        let PeerProcess { slot, replica, levels: AnnouncedLevels { supported, .. }, .. } = *peer;
        if !self.admission.trusts_peers() && lock(&self.members).newest().is_removed(slot) {
            return Err(HelloError::Removed { replica, slot, service: self.service });
        }
        if supported < level {
            return Err(HelloError::Older { replica, supported, level });
        }
        Ok(())
    }

    /// Ends the incoming stream of a removed member. It may have missed the change, and learns of it only from a
    /// refusal.
    pub fn check_not_dismissed(&self, peer: &PeerProcess) -> Result<(), HelloError> {
        let PeerProcess { slot, replica, .. } = *peer;
        if lock(&self.members).has_dismissed(slot) {
            return Err(HelloError::Removed { replica, slot, service: self.service });
        }
        Ok(())
    }

    /// Returns whether a peer that is trusted has refused this replica because of its removal. Only the text says so in
    /// the refusals of earlier releases. It also names the replica, so no corrupted refusal can be mistaken for it.
    pub fn is_dismissal(&self, refusal: &tonic::Status) -> bool {
        let removed = HelloError::Removed { replica: self.me, slot: self.slot, service: self.service };
        self.admission.trusts_peers() && refusal.message() == removed.to_string()
    }

    /// Returns the peer addresses that the other members have advertised.
    fn member_addresses(&self) -> Vec<v1::MemberAddress> {
        let address = |(slot, info): (&Slot, &PeerInfo)| v1::MemberAddress {
            slot: slot.get(),
            peer_address: info.peer_address.clone(),
        };
        let mut addresses: Vec<_> = lock(&self.info).iter().map(address).collect();
        addresses
            .retain(|member| hints::is_plausible(&member.peer_address) && self.may_be_member(Slot::new(member.slot)));
        addresses
    }

    /// Returns this replica's Hello.
    pub fn hello(&self) -> v1::PeerHello {
        let member_addresses = self.member_addresses();
        v1::PeerHello {
            protocol_version: self.level().get().into(),
            service_id: wire::id_bytes(self.service.as_bytes()),
            replica_id: wire::id_bytes(self.me.as_bytes()),
            boot: self.report.boot,
            client_address: self.addresses.client.clone(),
            slot: self.slot.get(),
            epoch: lock(&self.members).newest().epoch().get(),
            peer_address: self.addresses.peer.clone(),
            start: self.report.nonce,
            holds: Some(convert::encode_mark(self.report.at_boot)),
            supported_level: FeatureLevel::LATEST.get().into(),
            permitted_level: self.permitted_level.get().into(),
            direct_address: String::new(),
            has_express_lane: true,
            express: Vec::new(),
            member_addresses,
        }
    }

    /// Validates a Hello and identifies its sender.
    pub fn identify(&self, hello: &v1::PeerHello) -> Result<Remote, HelloError> {
        let replica = wire::replica_id("replica_id", &hello.replica_id)?;
        let ours = u32::from(FeatureLevel::LATEST.get());
        if hello.protocol_version > ours {
            return Err(HelloError::Newer { replica, theirs: hello.protocol_version, ours });
        }
        let service = wire::service_id("service_id", &hello.service_id)?;
        if service != Some(self.service) {
            let theirs = service.map_or_else(|| "none".to_owned(), |service| service.to_string());
            return Err(HelloError::OtherService { replica, theirs, ours: self.service });
        }
        if replica == self.me {
            return Ok(Remote::Myself);
        }

        let slot = self.admission.slot_of(&lock(&self.members), self.service, replica, hello)?;
        let at_boot = convert::decode_mark("holds", hello.holds)?;
        let report = BootReport { boot: hello.boot, nonce: hello.start, at_boot };
        let levels = announced_levels(hello);
        let peer = PeerProcess { slot, replica, report, levels, has_express_lane: hello.has_express_lane };
        self.check_peer(&peer)?;
        Ok(Remote::Member(peer))
    }

    /// Validates a Hello and records the sender's details. `key` is the key that the sender has proved.
    pub async fn admit(
        &self,
        hello: &v1::PeerHello,
        key: Option<PublicKey>,
        core: &CoreHandle,
    ) -> Result<Remote, HelloError> {
        self.admission.authenticate(hello, key)?;
        let remote = self.identify(hello)?;
        if let Remote::Member(peer @ PeerProcess { slot, replica, report, .. }) = remote {
            let result = core.check_peer(peer).await.map_err(|_| HelloError::Stopping)?;
            result.map_err(|rollback| HelloError::RolledBack { replica, rollback })?;
            let info = PeerInfo {
                boot: report.boot,
                client_address: hello.client_address.clone(),
                peer_address: hello.peer_address.clone(),
            };
            lock(&self.info).insert(slot, info);
        }
        Ok(remote)
    }

    /// Returns whether this member has sent a higher boot count than `boot`. If so, the process with `boot` has exited
    /// or runs on a copy of the volume.
    pub fn is_superseded(&self, slot: Slot, boot: u64) -> bool {
        lock(&self.info).get(&slot).is_some_and(|info| info.boot > boot)
    }

    /// Returns the member in this slot with its client address, which is empty if unknown.
    pub fn locate(&self, slot: Slot) -> Option<Leader> {
        let replica = lock(&self.members).newest().member(slot)?;
        let address = lock(&self.info).get(&slot).map(|info| info.client_address.clone()).unwrap_or_default();
        Some(Leader { replica, address })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
