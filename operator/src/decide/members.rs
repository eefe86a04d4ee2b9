//! Membership changes: replacing lost replicas and scaling (docs/internals/protocol.md#membership).
//!
//! A new replica is added as a standby, joins, catches up and is then promoted to a voter. A lost voter is removed only
//! after its replacement votes. When scaling down, the member is removed first, and its pod and claim afterwards. Two
//! voters need both of them for a quorum, so a single voter waits for two caught-up standbys and then promotes them in
//! quick succession.
//!
//! For example, the pod kv-1 returns with an empty volume, so that replica B is lost and replica D is new:
//!
//! ```text
//! step         voters    standbys
//!              A B C
//! AddStandby   A B C     D
//! Join         A B C     D          D learns its slot, and catches up
//! Promote      A B C D
//! Remove       A C D
//! ```
//!
//! The operator makes one change at a time, and only when the previous change has settled and a quorum is ready.
//! Overlapping changes could produce two disjoint quorums (counterexample "swapped-voter").
//!
//! No progress is stored. Each step is derived from the membership in the log and from the pods, so any operator
//! process can continue a change, and `spec.replicas` can be edited in the middle of one.
//!
//! A site plans for its own members in the same way, and each step also needs the consent of [`sites`]. One of
//! four Byzantine sites must never have two votes, so there the removal of the lost voter promotes its replacement.

use std::collections::BTreeSet;

use lockstep_types::limits::STANDBYS_MAX;
use lockstep_types::{Change, Genesis, ReplicaId};

use super::change::{Blocker, ChangeStep, Member, MemberChange, Purpose};
use super::decision::{Action, Decision};
use super::placement::{self, Placement, blocker, is_gone, last_known_pod};
use super::readiness::{not_ready, why_not_ready};
use super::refusal::Refusal;
use super::text::PodReasons;
use super::wait::Wait;
use super::{loss, sites};
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::validate::Service;

/// Returns the next step of a membership change. Returns `None` if no change is needed, or if no new replica is
/// available for it yet.
pub fn next(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Decision> {
    // Wait for a replica that is loading its log. The genesis lists only the initial voters.
    if observed.members_are_loading(genesis) {
        return None;
    }
    if let Some(refusal) = loss::of_quorum(service, genesis, observed) {
        return Some(Decision::Refuse(refusal));
    }
    // A site cannot fall back on the genesis either, because the replicas of another site may know a newer membership.
    if service.site.is_some() && !observed.members_are_known(genesis) {
        return None;
    }

    let placement = Placement::new(service, genesis, observed);
    // If no replica reports a membership, one that does not respond may know a newer one than the genesis.
    let is_membership_certain = observed.members_are_known(genesis) || placement::all_respond(service, observed);
    if is_membership_certain && placement.surviving() < placement.configuration.quorum() {
        let voters = placement.configuration.voters();
        let non_voters = observed.replicas().filter(|(_, replica)| !voters.values().any(|id| *id == replica.id));
        let pods = non_voters.map(|(ordinal, _)| ordinal).collect();
        return Some(Decision::Refuse(Refusal::ReplicaLost { pods }));
    }

    let all_standbys = placement.configuration.standbys().iter().map(|(slot, id)| (*slot, *id));
    let standbys: Vec<Member> = all_standbys.filter(|(_, id)| observed.manages(service, *id)).collect();
    let planner = Planner { service, genesis, observed, placement: &placement };
    if let Some(decision) = standbys.iter().find_map(|standby| planner.remove_unwanted_standby(*standby)) {
        return Some(decision);
    }
    if let Some(decision) = planner.remove_voter() {
        return Some(decision);
    }
    match standbys.first() {
        None => planner.add_standby(),
        Some(first) => Some(planner.advance_standby(*first, &standbys)),
    }
}

/// The inputs from which the next step is chosen.
struct Planner<'a> {
    service: &'a Service,
    genesis: &'a Genesis,
    observed: &'a Observed,
    placement: &'a Placement,
}

impl Planner<'_> {
    /// Returns true if another voter should be added.
    fn needs_voter(&self) -> bool {
        self.placement.remaining < self.service.replicas && self.placement.own <= self.service.replicas
    }

    /// Returns true if the service is scaling up from a single voter, which takes two new replicas at once.
    fn grows_from_one_voter(&self) -> bool {
        self.placement.voters() == 1 && self.service.replicas > 1 && self.service.site.is_none()
    }

    /// Returns the purpose of adding a replica.
    fn purpose(&self) -> Purpose {
        let Placement { lost, surplus, own, .. } = self.placement;
        let has_wanted_size = *own == self.service.replicas && surplus.is_empty();
        if !lost.is_empty() || has_wanted_size {
            Purpose::Replace
        } else if *own < self.service.replicas {
            Purpose::ScaleUp
        } else {
            Purpose::ScaleDown
        }
    }

    /// Removes a standby if its volume is lost or its pod is being scaled away.
    fn remove_unwanted_standby(&self, (slot, id): Member) -> Option<Decision> {
        let pod = last_known_pod(self.service, self.observed, id);
        let is_scaled_away = pod.is_some_and(|ordinal| ordinal >= self.service.replicas);
        if !is_scaled_away && !is_gone(self.service, self.observed, id) {
            return None;
        }
        let purpose = if is_scaled_away { Purpose::ScaleDown } else { self.purpose() };
        let plan = self.plan(purpose, ChangeStep::Remove, Some((slot, id)), None);
        Some(self.change(Change::Remove { slot }, plan))
    }

    /// Removes a voter. A lost voter goes first, once its replacement votes or there are too many voters anyway. Then
    /// surplus voters go, starting with those that are not ready.
    fn remove_voter(&self) -> Option<Decision> {
        let Placement { lost, surplus, .. } = self.placement;
        let voters = self.placement.voters();
        let has_too_many = self.placement.own > self.service.replicas;

        // The lost voter can go if one voter fewer tolerates as many failures. The newest voter is its replacement.
        // At a site, the extra voter may be another site's replacement, whose own lost voter would then have to stay.
        let model = self.genesis.fault_model;
        let has_spare_voter = voters > 1 && model.tolerated(voters - 1) == model.tolerated(voters);
        let may_remove_lost = has_too_many || (has_spare_voter && self.service.site.is_none());
        if may_remove_lost && let Some((slot, id)) = lost.first().copied() {
            let newest_voter = self.placement.configuration.voters().last_key_value();
            let newcomer = newest_voter.map(|(_, newest)| (*newest, self.observed.pod_of(*newest)));
            let plan = self.plan(Purpose::Replace, ChangeStep::Remove, Some((slot, id)), newcomer);
            return Some(self.change(Change::Remove { slot }, plan));
        }

        if !has_too_many {
            return None;
        }
        let Some((voter, ordinal)) = surplus.first().copied() else {
            // No voter is surplus, so one must be lost, but it is not known yet which.
            let plan = self.plan(Purpose::Replace, ChangeStep::Remove, None, None);
            return Some(self.wait(plan, Blocker::Responses));
        };
        Some(self.remove_surplus_voter(voter, ordinal))
    }

    /// Removes the voter in the pod `ordinal`, which is being scaled away. In the crash model, a leader first transfers
    /// its leadership.
    fn remove_surplus_voter(&self, (slot, id): Member, ordinal: usize) -> Decision {
        let is_down = !self.is_ready(id) && self.observed.pods.get(&ordinal).is_some_and(|pod| pod.overdue);
        if let Some(wait) = sites::before_shrinking(self.service, self.genesis, self.observed, is_down) {
            return Decision::Wait(wait);
        }

        let removal = Change::Remove { slot };
        let plan = |step| self.plan(Purpose::ScaleDown, step, Some((slot, id)), None);
        let surplus = Place::Local(ordinal);
        let needs_transfer = self.observed.byzantine.is_none() && self.observed.leader(self.genesis) == Some(surplus);
        if !needs_transfer {
            return self.change(removal, plan(ChangeStep::Remove));
        }

        // The transfer serves only the removal, so it waits for whatever would block that.
        let plan = plan(ChangeStep::HandOver);
        if let Some(blocker) = self.blocker(&removal, Purpose::ScaleDown) {
            return self.wait(plan, blocker);
        }
        let is_ready = |place: Place| self.observed.is_ready_at(place, self.genesis);
        let mut successor =
            self.observed.successor(|place| sites::stays(self.service, self.observed, place) && is_ready(place));
        // A smaller site promotes its first voter only after this one has shrunk, so a surplus voter leads meanwhile.
        if successor.is_none() && self.service.site.is_some() {
            successor = self.observed.successor(|place| place != surplus && is_ready(place));
        }
        let Some((to, replica)) = successor else { return self.wait(plan, Blocker::Quorum) };
        Decision::Act(Action::HandOver { leader: ordinal, to, target: replica.id, plan: Some(plan) })
    }

    /// Advances a standby toward promotion. Prefers one that can make progress, because one that does not respond may
    /// never do so.
    fn advance_standby(&self, first: Member, standbys: &[Member]) -> Decision {
        let can_progress = |standby: &Member| !matches!(self.catching_up(*standby), Some(Decision::Wait(_)));
        let responds = |(_, id): &Member| self.observed.pod_of(*id).is_some();
        let candidates = || standbys.iter().copied();
        let Some(standby) = candidates().find(can_progress).or_else(|| candidates().find(responds)) else {
            // No standby responds. The replacement of a lost voter goes on with another new replica, if there is one.
            if !self.placement.lost.is_empty()
                && let Some(addition) = self.add_standby()
            {
                return addition;
            }
            return self.catching_up(first).expect("a standby without a pod yields a wait");
        };
        if let Some(decision) = self.catching_up(standby) {
            return decision;
        }

        // The standby has caught up. What remains is whether the service needs its vote, and may take it now.
        let (slot, id) = standby;
        let lost_voter = self.placement.lost.first().copied();
        let plan = |step| self.plan(self.purpose(), step, lost_voter, Some((id, self.observed.pod_of(id))));
        if !self.needs_voter() {
            return self.wait(plan(ChangeStep::Promote), Blocker::Responses);
        }
        if lost_voter.is_none()
            && let Some(wait) = sites::before_growing(self.service, self.genesis, self.observed)
        {
            // The other new replicas catch up meanwhile, so that a move is short once it begins.
            return self.prepare_standbys(standbys).unwrap_or(Decision::Wait(wait));
        }
        if self.grows_from_one_voter() {
            let second = candidates().find(|other| *other != standby);
            if let Some(decision) = self.prepare_second_standby(second) {
                return decision;
            }
        }

        // One of four Byzantine sites must never have two votes. There, removing the lost voter promotes a standby.
        if let Some((lost_slot, _)) = lost_voter
            && self.service.is_byzantine_site()
        {
            let removal = Change::Remove { slot: lost_slot };
            if self.placement.configuration.heir(&removal).is_some() {
                return self.change(removal, plan(ChangeStep::Remove));
            }
        }
        self.change(Change::Promote { slot }, plan(ChangeStep::Promote))
    }

    /// Returns an action that lets one of the `standbys` join, or that adds another one if the spec has room for it.
    fn prepare_standbys(&self, standbys: &[Member]) -> Option<Decision> {
        for standby in standbys {
            if let Some(action @ Decision::Act(_)) = self.catching_up(*standby) {
                return Some(action);
            }
        }
        let has_room = self.placement.remaining + standbys.len() < self.service.replicas;
        if has_room && let Some(action @ Decision::Act(_)) = self.add_standby() {
            return Some(action);
        }
        None
    }

    /// Returns the next step toward the `second` standby that a single voter needs, or `None` if it has caught up.
    fn prepare_second_standby(&self, second: Option<Member>) -> Option<Decision> {
        if let Some(second) = second {
            return self.catching_up(second);
        }
        if let Some(addition) = self.add_standby() {
            return Some(addition);
        }
        Some(Decision::Wait(Wait::NewPods(self.placement.voters(), self.missing_pods())))
    }

    /// Returns the next step before a standby can be promoted, or `None` if it has caught up.
    fn catching_up(&self, (slot, id): Member) -> Option<Decision> {
        let purpose = self.purpose();
        let pod = self.observed.pod_of(id);
        let target = self.placement.lost.first().copied();
        let plan = |step| self.plan(purpose, step, target, Some((id, pod)));
        let wait = |step, blocker| self.wait(plan(step), blocker);
        let responding = pod.and_then(|ordinal| Some((ordinal, self.observed.replica(ordinal)?)));
        let Some((ordinal, replica)) = responding else {
            return Some(wait(ChangeStep::CatchUp, Blocker::Newcomer));
        };

        let has_joined = replica.service.is_some();
        if !has_joined {
            if let Some(blocker) = blocker(self.genesis, self.observed) {
                return Some(wait(ChangeStep::Join, blocker));
            }
            let service = self.genesis.service;
            // Mark the claim before the replica joins. If the replica were removed right after joining, an unmarked
            // claim would never be cleaned up.
            if self.observed.claims.get(&ordinal).is_some_and(|claim| claim.service != Some(service)) {
                return Some(Decision::Act(Action::MarkVolumes { service, claims: vec![ordinal] }));
            }
            let genesis = self.genesis.clone();
            return Some(Decision::Act(Action::Join { ordinal, slot, genesis, plan: plan(ChangeStep::Join) }));
        }

        if !replica.caught_up {
            return Some(wait(ChangeStep::CatchUp, Blocker::Newcomer));
        }
        None
    }

    /// Returns the pods within `spec.replicas` that run neither a member nor a new replica.
    fn missing_pods(&self) -> PodReasons {
        let configuration = &self.placement.configuration;
        let runs_member = |ordinal: usize| {
            self.observed.replica(ordinal).is_some_and(|replica| configuration.slot_of(replica.id).is_some())
        };
        let runs_newcomer = |ordinal: usize| self.placement.newcomers.iter().any(|(other, _)| *other == ordinal);
        not_ready(self.service, self.observed, |ordinal| runs_member(ordinal) || runs_newcomer(ordinal))
    }

    /// Adds a new replica as a standby. A single voter waits until two are available, so that the service does not get
    /// stuck at two voters.
    fn add_standby(&self) -> Option<Decision> {
        let (ordinal, replica) = self.placement.newcomers.first().copied()?;
        let standbys = self.placement.configuration.standbys().len();
        let new_replicas = self.placement.newcomers.len() + standbys;
        if self.grows_from_one_voter() && new_replicas < 2 {
            return None;
        }
        if standbys >= STANDBYS_MAX {
            return None;
        }

        let lost_voter = self.placement.lost.first().copied();
        let plan = self.plan(self.purpose(), ChangeStep::AddStandby, lost_voter, Some((replica, Some(ordinal))));
        if !self.needs_voter() {
            return Some(self.wait(plan, Blocker::Responses));
        }
        Some(self.change(Change::AddStandby { replica }, plan))
    }

    fn is_ready(&self, id: ReplicaId) -> bool {
        self.observed.place_of(id).is_some_and(|place| self.observed.is_ready_at(place, self.genesis))
    }

    /// Returns true if every voter that is not surplus is ready, or if only a straggler is not.
    fn remaining_ready(&self) -> bool {
        let is_surplus = |id: &ReplicaId| self.placement.surplus.iter().any(|((_, surplus), _)| surplus == id);
        let mut remaining = self.placement.configuration.voters().values().filter(|id| !is_surplus(id));
        remaining.all(|id| self.is_ready(*id)) || self.observed.straggler(self.genesis).is_some()
    }

    fn plan(
        &self,
        purpose: Purpose,
        step: ChangeStep,
        target: Option<Member>,
        newcomer: Option<(ReplicaId, Option<usize>)>,
    ) -> MemberChange {
        MemberChange { purpose, step, target, newcomer, voters: self.placement.own }
    }

    /// Returns the action for `change`, or a wait if the change is blocked.
    fn change(&self, change: Change, plan: MemberChange) -> Decision {
        let newcomer = if let Change::AddStandby { replica } = change { Some(replica) } else { None };
        if let Some(wait) = sites::before_changing_members(self.service, self.genesis, self.observed, newcomer) {
            return Decision::Wait(wait);
        }
        if let Some(blocker) = self.blocker(&change, plan.purpose) {
            return self.wait(plan, blocker);
        }

        let mut recipient = self.observed.leader(self.genesis);
        // Any replica accepts a signed change, and the pod of a Byzantine leader may not respond.
        if recipient.is_none() && self.observed.byzantine.is_some() {
            recipient = self.observed.replicas().next().map(|(ordinal, _)| Place::Local(ordinal));
        }
        let Some(leader) = recipient else { return self.wait(plan, Blocker::Leader) };
        let epoch = self.placement.configuration.epoch();
        Decision::Act(Action::ChangeMembers { leader, change, epoch, plan })
    }

    /// Returns a wait that lists the pods responsible for `blocker`.
    fn wait(&self, plan: MemberChange, blocker: Blocker) -> Decision {
        let voters = || self.placement.configuration.voters().values().copied();
        let pods = match blocker {
            Blocker::Responses => self.unresponsive().collect(),
            Blocker::Leader | Blocker::Quorum | Blocker::Voters => {
                self.pods_of(voters().filter(|id| !self.is_ready(*id)))
            }
            // A new replica that responds is already named in the message.
            Blocker::Newcomer => match plan.newcomer {
                Some((id, None)) => self.pods_of(std::iter::once(id)),
                Some((_, Some(_))) | None => BTreeSet::new(),
            },
            Blocker::Settled | Blocker::Heir => BTreeSet::new(),
        };
        let why = |ordinal| (ordinal, why_not_ready(self.service, self.observed, ordinal));
        Decision::Wait(Wait::Members(plan, blocker, pods.into_iter().map(why).collect()))
    }

    /// Returns the pods of these replicas. A replica whose pod is unknown may be in any pod that does not respond.
    fn pods_of(&self, replicas: impl Iterator<Item = ReplicaId>) -> BTreeSet<usize> {
        let mut pods = BTreeSet::new();
        for id in replicas {
            match last_known_pod(self.service, self.observed, id) {
                Some(ordinal) => {
                    pods.insert(ordinal);
                }
                None => pods.extend(self.unresponsive()),
            }
        }
        pods
    }

    /// Returns the pods that should be running but do not respond.
    fn unresponsive(&self) -> impl Iterator<Item = usize> {
        let pods = 0..self.observed.size.unwrap_or(self.service.replicas);
        pods.filter(move |ordinal| self.observed.replica(*ordinal).is_none())
    }

    /// Returns the reason why `change` must wait.
    ///
    /// A quorum of the new configuration must be ready. Scaling is not urgent, so it also waits until all remaining
    /// voters are ready. Removing a voter that is not ready is exempt from that, because it takes nothing from the
    /// service.
    fn blocker(&self, change: &Change, purpose: Purpose) -> Option<Blocker> {
        if let Some(blocker) = blocker(self.genesis, self.observed) {
            return Some(blocker);
        }

        // A removal that hands the vote to a standby is also a promotion, so that standby must be fit for one.
        let configuration = &self.placement.configuration;
        if let Some(heir) = configuration.heir(change) {
            let id = configuration.standbys()[&heir];
            if !self.observed.manages(self.service, id) || self.catching_up((heir, id)).is_some() {
                return Some(Blocker::Heir);
            }
        }

        let voters = self.placement.voters();
        let ready = self.observed.ready(self.genesis);
        let has_quorum = |voters: usize, ready: usize| ready >= configuration.fault_model().quorum(voters);
        let (keeps_quorum, waits_for_voters) = match change {
            Change::AddStandby { .. } => (true, true),
            // The standby has caught up, so it counts as ready once it is promoted.
            Change::Promote { .. } => (has_quorum(voters + 1, ready + 1), true),
            Change::Remove { slot } => match configuration.voter(*slot) {
                // The slot is a standby's.
                None => (true, false),
                Some(id) if self.is_ready(id) => (has_quorum(voters - 1, ready - 1), true),
                Some(_) => (has_quorum(voters - 1, ready), false),
            },
        };
        if !keeps_quorum {
            return Some(Blocker::Quorum);
        }
        let is_scaling = purpose != Purpose::Replace;
        if is_scaling && waits_for_voters && !self.remaining_ready() {
            return Some(Blocker::Voters);
        }
        None
    }
}
