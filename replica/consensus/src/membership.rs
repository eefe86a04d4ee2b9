//! Membership changes and quorums (`docs/internals/protocol.md#membership`; Raft thesis §4).
//!
//! The configuration is stored in the chain. A block can carry one change, which adds a standby, promotes a standby or
//! removes a member. The change applies to the blocks above it. A leader proposes a change only when its no-op and all
//! earlier changes are committed (counterexample "swapped-voter").
//!
//! The *active* configurations range from the last one known to be committed to the newest on the local chain.
//! Certificates, pre-votes, read rounds and the leader's contact check need a quorum of each of them, as in Raft's
//! joint consensus. A commit needs a quorum of each one up to the configuration in force at the block's height
//! (counterexample "uncommitted-change"). A change is known to be committed if the commit pointer covers it or the
//! chain proves it ([`Chain::proves`](crate::Chain::proves)).
//!
//! A change is *settled* once the blocks that prove it are committed too. Every quorum of the new configuration then
//! has the proof on disk and can restart without the removed member. Until then the removed member remains a peer and
//! must not be deleted (counterexample "early-removal").
//!
//! # Why no committed block is lost
//!
//! This argument is not machine-checked. The claim is that the leader of a view w has every block committed in a lower
//! view. Suppose not, and take the lowest such w. Let H be the chain that its certificate selected, B the lowest
//! committed block that is not on H, and b the configuration in force at B's height. Every change below B is committed
//! and lower than B, so it is on H. Hence b is a configuration of H.
//!
//! 1. *The certificate includes a quorum of b.* Otherwise the leader of w knew that a later change on H was committed.
//!    That change is at B's height or above, on a chain without B. Two conflicting blocks would then have been
//!    committed in views below w, which contradicts the choice of w.
//! 2. *The commit of B included a quorum of b.* B was first committed when the leader of a view v < w counted the
//!    acknowledgements of a block D at or above B. That leader knew of no commit at or above B, so its oldest active
//!    configuration was b or older. The newest that it counted, the one in force at D, was b or newer.
//! 3. So some voter of b acknowledged D in v and is also in the certificate. It acknowledged first, because it
//!    acknowledges nothing in v after its vote. Its head, and therefore the head of H, ranks at least as high as D. So
//!    the head of H has a view u with v ≤ u < w. If u = v, then H contains D, because a view has one chain. If u > v,
//!    then H contains B by the choice of w. Both cases contradict the assumption.
//!
//! The argument does not use the fact that voters change one at a time. That restriction is a second line of defence:
//! it makes every quorum intersect every quorum of the next configuration. It also keeps joint quorums small.

use alloc::collections::BTreeSet;

use lockstep_types::{Block, BlockRef, Change, Configuration, Epoch, Height, Slot, View, block::encode_body};

use crate::chain::admits;
use crate::effects::{Effects, Moment};
use crate::leader::{LeaderState, Progress};
use crate::planted::inject;
use crate::reject::{ChangeRefusal, Reject};
use crate::replica::{Replica, Role};

/// A replica's membership status according to its own chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Standing {
    /// A voter in at least one active configuration.
    Voter,
    /// Receives the log but does not count toward any quorum.
    Standby,
    /// Has not yet caught up to the change that added it.
    Joining,
    /// Removed by a change that is known to be committed. A removed replica never rejoins.
    Removed,
}

/// The newest configuration known to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership<'a> {
    /// The configuration.
    pub configuration: &'a Configuration,
    /// The height of the change that created the configuration. If the replica started from a later snapshot, this is
    /// the height of the snapshot.
    pub height: Height,
    /// True if the change is settled. The pod and volume of a removed member must be kept until then
    /// (counterexample "early-removal").
    pub settled: bool,
}

impl Replica {
    /// Returns the newest configuration on the chain, which may be uncommitted.
    pub fn config(&self) -> &Configuration {
        self.chain.newest()
    }

    /// Returns the newest configuration known to be committed.
    pub fn membership(&self) -> Membership<'_> {
        let (height, configuration) = self.active_configs().next().expect("a chain always has a configuration");
        let settled = self.chain.proves(height, self.committed.height);
        inject!(planted!("settled-at-once"), settled = true);
        Membership { configuration, height, settled }
    }

    /// Returns this replica's membership status according to its own chain.
    pub fn standing(&self) -> Standing {
        let newest = self.config();
        if self.is_active_voter(self.me) {
            Standing::Voter
        } else if newest.standbys().contains_key(&self.me) {
            Standing::Standby
        } else if newest.is_removed(self.me) {
            Standing::Removed
        } else {
            Standing::Joining
        }
    }

    /// Returns the other members of all configurations from the last settled one to the newest, including standbys.
    pub fn peers(&self) -> BTreeSet<Slot> {
        let settled = self.chain.proved(self.committed.height);
        let members = self.chain.configurations_above(settled).flat_map(|(_, configuration)| configuration.members());
        members.map(|(slot, _)| slot).filter(|slot| *slot != self.me).collect()
    }

    /// Returns the highest block known to be committed, from the commit pointer or from a proof in the chain. Replies
    /// to peers report this block, because a removed member may be the only one whose chain proves the removal.
    pub(crate) fn known_committed(&self) -> BlockRef {
        let proved_height = self.chain.proved(self.chain.head().height);
        let proved = self.chain.at(proved_height).filter(|block| block.height > self.committed.height);
        proved.unwrap_or(self.committed)
    }

    /// Returns the active configurations, oldest first, each with the height of its change.
    pub(crate) fn active_configs(&self) -> impl Iterator<Item = (Height, &Configuration)> {
        let known = self.known_committed().height;
        inject!(planted!("change-before-no-op"), known = self.chain.head().height);
        self.chain.configurations_above(known)
    }

    /// Returns the other voters of all active configurations.
    pub(crate) fn other_voters(&self) -> BTreeSet<Slot> {
        let voters = self.active_configs().flat_map(|(_, configuration)| configuration.voters().keys().copied());
        voters.filter(|slot| *slot != self.me).collect()
    }

    /// Returns true if `slot` is a voter in an active configuration.
    pub fn is_active_voter(&self, slot: Slot) -> bool {
        self.active_configs().any(|(_, configuration)| configuration.voter(slot).is_some())
    }

    /// Returns true if this replica may vote in a view change.
    ///
    /// A recovering replica may not. Its vote would understate what it has acknowledged, and a leader could be elected
    /// without a committed block (counterexample "vote-after-log-loss"). It still follows, acknowledges and fetches.
    pub(crate) fn can_vote(&self) -> bool {
        self.is_active_voter(self.me) && self.recovery_target.is_none()
    }

    /// Returns true if the other voters form a quorum without this replica.
    pub fn is_dispensable(&self) -> bool {
        self.is_quorum(&self.other_voters())
    }

    /// If this replica lost acknowledged blocks, returns the rank that its head must reach before it votes again.
    pub fn recovery_target(&self) -> Option<(View, Height)> {
        self.recovery_target
    }

    /// Returns true if this replica may start an election, and should keep leading if it leads.
    ///
    /// A fenced replica may not, and neither may one that the newest configuration removes. Both still vote. Any other
    /// voter in their quorum can start the election, and learns from their pre-vote replies which blocks it lacks.
    pub(crate) fn is_electable(&self) -> bool {
        self.config().voter(self.me).is_some() && !self.fenced
    }

    /// Returns true if `slots` contains a quorum of each active configuration.
    pub fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool {
        self.active_configs().all(|(_, configuration)| configuration.is_quorum(slots.iter().copied()))
    }

    /// Returns the highest value that a quorum of each active configuration has reached.
    pub(crate) fn reached<T: Ord + Default + Copy>(&self, reached: impl Fn(Slot) -> Option<T>) -> T {
        let each = self.active_configs().map(|(_, configuration)| configuration.reached_by_quorum(&reached));
        each.min().expect("a chain always has a configuration")
    }

    /// Returns the highest height that has enough acknowledgements to commit. A configuration counts only for the
    /// blocks above the change that created it.
    pub(crate) fn acknowledged_by_quorums(&self, acknowledged: impl Fn(Slot) -> Option<Height>) -> Height {
        let mut active_configs = self.active_configs();
        let (_, oldest) = active_configs.next().expect("a chain always has a configuration");
        let mut reached = oldest.reached_by_quorum(&acknowledged);
        for (change, configuration) in active_configs {
            // This configuration cannot hold back the blocks up to its own change.
            reached = reached.min(configuration.reached_by_quorum(&acknowledged).max(change));
        }
        reached
    }

    /// Returns true if messages from this sender are accepted. The host applies the same check to its own peer
    /// messages.
    pub fn accepts_from(&self, from: Slot, epoch: Epoch) -> bool {
        self.check_sender(from, epoch).is_ok()
    }

    /// Checks that the sender of a message is a member, and returns whether its epoch is newer than the local one.
    ///
    /// An unknown sender with a newer epoch and an unassigned slot is accepted. It joined while this replica was away,
    /// and may now be the leader. In the crash fault model, peers do not lie about their epoch.
    pub(crate) fn check_sender(&self, from: Slot, epoch: Epoch) -> Result<bool, Reject> {
        let newest = self.config();
        let ahead = epoch > newest.epoch();
        let settled = self.chain.proved(self.committed.height);
        let mut configurations = self.chain.configurations_above(settled);
        if from == self.me {
            Err(Reject::UnknownSlot { slot: from })
        } else if configurations.any(|(_, configuration)| configuration.member(from).is_some()) {
            Ok(ahead)
        } else if newest.is_removed(from) {
            Err(Reject::Removed { slot: from })
        } else if ahead && from >= newest.next_slot() {
            Ok(ahead)
        } else {
            Err(Reject::UnknownSlot { slot: from })
        }
    }

    /// Validates a block against the configuration in force at its height. Returns `None` if the block is invalid, and
    /// otherwise the configuration that its change creates, if it has one. A block with a change must have no commands.
    pub(crate) fn configuration_after(
        &self,
        configuration: &Configuration,
        block: &Block,
    ) -> Option<Option<Configuration>> {
        let header = block.header();
        let body_is_allowed = header.change.is_none() || *block.body() == encode_body(&[]);
        let is_valid = header.service == self.service && body_is_allowed && admits(configuration, header);
        if !is_valid {
            return None;
        }
        let changed = header.change.and_then(|change| configuration.apply(&change).ok());
        Some(changed)
    }

    /// Returns the height of the uncommitted change, if there is one. The leader proposes nothing above it.
    pub(crate) fn change_in_flight(&self) -> Option<Height> {
        let newest = self.chain.newest_since();
        inject!(planted!("two-changes"), newest = Height::ZERO);
        if newest > self.committed.height { Some(newest) } else { None }
    }

    /// Proposes a membership change.
    pub(crate) fn change(
        &mut self,
        now: Moment,
        change: Change,
        expected: Epoch,
        suspects: &BTreeSet<Slot>,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        if matches!(self.role, Role::Leader(_))
            && let Some(height) = self.change_in_flight()
        {
            return Err(Reject::Change(ChangeRefusal::InFlight { height }));
        }
        // The change must wait for the no-op. Otherwise it could compete with an uncommitted change of an earlier
        // leader, and the two configurations could have disjoint quorums (Ongaro's 2015 single-server change bug).
        let ready = self.can_change();
        inject!(planted!("change-before-no-op"), ready = matches!(self.role, Role::Leader(_)));
        if !ready {
            return Err(Reject::NotReady);
        }
        self.check_change(now, &change, expected, suspects).map_err(Reject::Change)?;
        let block = self.extend(now, encode_body(&[]), self.chain.log_time(), Some(change), out);
        out.proposed = Some(block);
        Ok(())
    }

    /// Checks that a change is valid and leaves the service with a healthy quorum.
    ///
    /// Members suspected of divergence do not count as healthy. Otherwise the correct replicas could be removed until
    /// the suspect is a quorum on its own.
    fn check_change(
        &self,
        now: Moment,
        change: &Change,
        expected: Epoch,
        suspects: &BTreeSet<Slot>,
    ) -> Result<(), ChangeRefusal> {
        let is_fit = |slot: Slot| !suspects.contains(&slot) && self.is_caught_up(slot, now);
        // The request may be stale. A change that was safe for an earlier membership may be harmful now.
        let epoch = self.config().epoch();
        if expected != epoch {
            return Err(ChangeRefusal::OtherEpoch { expected, now: epoch });
        }
        let next = self.config().apply(change).map_err(ChangeRefusal::Impossible)?;
        match *change {
            Change::AddStandby { replica: _ } => {}
            Change::Promote { slot } => {
                if !is_fit(slot) {
                    return Err(ChangeRefusal::Lagging { slot });
                }
            }
            Change::Remove { slot } => {
                let left = next.voters().keys().filter(|voter| is_fit(**voter)).count();
                let needed = next.quorum();
                if self.config().voter(slot).is_some() && left < needed {
                    return Err(ChangeRefusal::NoQuorumLeft { slot, left, needed });
                }
            }
        }
        Ok(())
    }

    /// On the leader, returns true if a member has responded recently and has acknowledged, in this view, the blocks
    /// that were committed about one election timeout ago.
    ///
    /// The lag is measured in time, as in the Raft thesis §4.2.1. A limit in blocks would exclude a distant member
    /// forever, because a leader that commits without it is always ahead.
    fn is_caught_up(&self, slot: Slot, now: Moment) -> bool {
        let Some((acknowledged, recent)) = self.acknowledged(slot, now) else { return false };
        let required = match &self.role {
            Role::Leader(LeaderState { commit_samples: (_, [older, _]), .. }) => *older,
            Role::Follower(_) | Role::Candidate(_) => return false,
        };
        recent && acknowledged > Height::ZERO && acknowledged >= required
    }

    /// Runs on the leader whenever no change is in flight. A leader that is removed or fenced transfers leadership if
    /// it can. Otherwise the leader proposes empty blocks until its chain proves the newest change.
    pub(crate) fn settle_membership(&mut self, now: Moment, out: &mut Effects) {
        if !self.no_op_committed() || self.change_in_flight().is_some() {
            return;
        }

        // The target must have acknowledged a block in this view, because a dead target would leave the service without
        // a leader. It must also be nearly caught up, or it would pass leadership back.
        let nearly_caught_up = Height::new(self.chain.head().height.get().saturating_sub(self.options.lead_lag));
        let least = nearly_caught_up.max(Height::ZERO.next());
        let target = self.best_target(now, least);
        // A fenced leader without a target keeps leading, since a view change would only elect it again. A target that
        // was fenced when it last voted is tried only after a while, when it may have recovered.
        let may_try_target = || !self.fenced_peers.contains(&target) || self.may_retry_fenced(now);
        if !self.is_electable() && target != self.me && may_try_target() {
            // Send the commit pointer first. A voter that knows of the committed removal does not need this replica's
            // vote.
            self.heartbeat(out);
            self.hand_over_now(now, target, out);
            return;
        }

        let proved = self.chain.proves(self.chain.newest_since(), self.chain.head().height);
        if !proved && self.can_propose() {
            let _ = self.extend(now, encode_body(&[]), self.chain.log_time(), None, out);
        }
    }

    /// Updates the per-peer state after a step that added a member or settled a removal.
    pub(crate) fn update_peers(&mut self) {
        let settled_height = self.chain.proved(self.committed.height);
        let settled_epoch = self.chain.configuration_above(settled_height).epoch();
        let epochs = (settled_epoch, self.config().epoch());
        if self.peer_epochs == epochs {
            return;
        }
        self.peer_epochs = epochs;
        let peers = self.peers();
        if let Role::Leader(leader) = &mut self.role {
            leader.progress.retain(|slot, _| peers.contains(slot));
            for slot in &peers {
                leader.progress.entry(*slot).or_insert_with(Progress::default);
            }
        }
        // Keep the votes of unassigned slots. They belong to members that this replica has yet to learn of.
        let next = self.config().next_slot();
        self.peer_votes.retain(|slot, _| peers.contains(slot) || *slot >= next);
        self.fenced_peers.retain(|slot| peers.contains(slot) || *slot >= next);
    }
}
