//! Membership changes: replacing lost replicas and scaling (docs/internals/protocol.md#membership).
//!
//! A new replica is added as a standby, joins, catches up and is then promoted to a voter. A lost voter is removed only
//! after its replacement votes. When scaling down, the member is removed first, and its pod and claim afterwards. Two
//! voters need both of them for a quorum, so a single voter waits for two caught-up standbys and then promotes them in
//! quick succession.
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
use super::sites;
use super::text::PodReasons;
use super::wait::Wait;
use crate::model::observed::Observed;
use crate::model::validate::Service;

/// Returns the next step of a membership change. Returns `None` if no change is needed, or if no new replica is
/// available for it yet.
pub fn next(service: &Service, genesis: &Genesis, observed: &Observed) -> Option<Decision> {
    // Wait for a replica that is loading its log. The genesis lists only the initial voters.
    if observed.members_are_loading(genesis) || (service.site.is_some() && !observed.members_are_known(genesis)) {
        return None;
    }
    let placement = Placement::new(service, genesis, observed);
    let standbys = placement.configuration.standbys().iter().map(|(slot, id)| (*slot, *id));
    let standbys: Vec<Member> = standbys.filter(|(_, id)| observed.manages(service, *id)).collect();
    // If no replica reports a membership, one that does not respond may know a newer one than the genesis.
    let known = observed.members_are_known(genesis) || placement::all_respond(service, observed);
    if known && placement.surviving() < placement.configuration.quorum() {
        let voters = placement.configuration.voters();
        let empty = observed.replicas().filter(|(_, replica)| !voters.values().any(|id| *id == replica.id));
        return Some(Decision::Refuse(Refusal::ReplicaLost { pods: empty.map(|(ordinal, _)| ordinal).collect() }));
    }
    let planner = Planner { service, genesis, observed, placement: &placement };
    if let Some(decision) = standbys.iter().find_map(|standby| planner.unwanted(*standby)) {
        return Some(decision);
    }
    if let Some(decision) = planner.removal() {
        return Some(decision);
    }
    match standbys.first() {
        None => planner.addition(),
        Some(first) => Some(planner.standby(*first, &standbys)),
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
    fn is_short(&self) -> bool {
        self.placement.remaining < self.service.replicas && self.placement.own <= self.service.replicas
    }

    /// Returns true if the service is scaling up from a single voter, which takes two new replicas at once.
    fn is_alone(&self) -> bool {
        self.placement.voters() == 1 && self.service.replicas > 1 && self.service.site.is_none()
    }

    /// Returns the purpose of adding a replica.
    fn purpose(&self) -> Purpose {
        if !self.placement.lost.is_empty()
            || (self.placement.own == self.service.replicas && self.placement.surplus.is_empty())
        {
            Purpose::Replace
        } else if self.placement.own < self.service.replicas {
            Purpose::ScaleUp
        } else {
            Purpose::ScaleDown
        }
    }

    /// Removes a standby if its volume is lost or its pod is being scaled away.
    fn unwanted(&self, (slot, id): Member) -> Option<Decision> {
        let beyond =
            last_known_pod(self.service, self.observed, id).is_some_and(|ordinal| ordinal >= self.service.replicas);
        let purpose = if beyond { Purpose::ScaleDown } else { self.purpose() };
        (beyond || is_gone(self.service, self.observed, id)).then(|| {
            self.change(Change::Remove { slot }, self.plan(purpose, ChangeStep::Remove, Some((slot, id)), None))
        })
    }

    /// Removes a voter. A lost voter goes first, once its replacement votes or there are too many voters anyway. Then
    /// surplus voters go, starting with those that are not ready.
    fn removal(&self) -> Option<Decision> {
        let Placement { lost, surplus, .. } = self.placement;
        let (voters, too_many) = (self.placement.voters(), self.placement.own > self.service.replicas);
        // The lost voter can go if one voter fewer tolerates as many failures. The newest voter is its replacement.
        // At a site, the extra voter may be another site's replacement, whose own lost voter would then have to stay.
        let model = self.genesis.fault_model;
        let is_spare = voters > 1 && model.tolerated(voters - 1) == model.tolerated(voters);
        if let Some(target) = lost.first()
            && (too_many || (is_spare && self.service.site.is_none()))
        {
            let newcomer = self.placement.configuration.voters().last_key_value();
            let newcomer = newcomer.map(|(_, id)| (*id, self.observed.pod_of(*id)));
            let plan = self.plan(Purpose::Replace, ChangeStep::Remove, Some(*target), newcomer);
            return Some(self.change(Change::Remove { slot: target.0 }, plan));
        }
        if !too_many {
            return None;
        }
        let Some(((slot, id), ordinal)) = surplus.first().copied() else {
            // No voter is surplus, so one must be lost, but it is not known yet which.
            let plan = self.plan(Purpose::Replace, ChangeStep::Remove, None, None);
            return Some(self.wait(plan, Blocker::Responses));
        };
        let is_down = !self.is_ready(id) && self.observed.pods.get(&ordinal).is_some_and(|pod| pod.overdue);
        if let Some(wait) = sites::before_shrinking(self.service, self.genesis, self.observed, is_down) {
            return Some(Decision::Wait(wait));
        }
        let plan = |step| self.plan(Purpose::ScaleDown, step, Some((slot, id)), None);
        if self.observed.byzantine.is_some() || self.observed.leader(self.genesis) != Some(ordinal) {
            return Some(self.change(Change::Remove { slot }, plan(ChangeStep::Remove)));
        }
        let plan = plan(ChangeStep::HandOver);
        if let Some(blocker) = self.blocker(&Change::Remove { slot }, Purpose::ScaleDown) {
            return Some(self.wait(plan, blocker));
        }
        let is_ready = |other: usize| self.observed.is_ready(other, self.genesis);
        let stays = |other: usize| sites::stays(self.service, self.observed, other) && is_ready(other);
        // A smaller site promotes its first voter only after this one has shrunk, so a surplus voter leads meanwhile.
        let is_surplus = |other: usize| self.service.site.is_some() && other != ordinal && is_ready(other);
        Some(match self.observed.successor(stays).or_else(|| self.observed.successor(is_surplus)) {
            Some((to, replica)) => {
                let target = replica.id;
                Decision::Act(Action::HandOver { leader: ordinal, to, target, plan: Some(plan) })
            }
            None => self.wait(plan, Blocker::Quorum),
        })
    }

    /// Advances a standby toward promotion. Prefers one that can make progress, because one that does not respond may
    /// never do so.
    fn standby(&self, first: Member, standbys: &[Member]) -> Decision {
        let can_progress = |standby: &&Member| !matches!(self.catching_up(**standby), Some(Decision::Wait(_)));
        let responds = |(_, id): &&Member| self.observed.pod_of(*id).is_some();
        let Some(standby) = standbys.iter().find(can_progress).or_else(|| standbys.iter().find(responds)).copied()
        else {
            let addition = if self.placement.lost.is_empty() { None } else { self.addition() };
            return addition.or_else(|| self.catching_up(first)).expect("a standby without a pod yields a wait");
        };
        let second = standbys.iter().find(|other| **other != standby).copied();
        let plan = |step| {
            let (purpose, target) = (self.purpose(), self.placement.lost.first().copied());
            self.plan(purpose, step, target, Some((standby.1, self.observed.pod_of(standby.1))))
        };
        if let Some(decision) = self.catching_up(standby) {
            return decision;
        }
        if !self.is_short() {
            return self.wait(plan(ChangeStep::Promote), Blocker::Responses);
        }
        if self.placement.lost.is_empty()
            && let Some(wait) = sites::before_growing(self.service, self.genesis, self.observed)
        {
            // The other new replicas catch up meanwhile, so that a move is short once it begins.
            let has_room = self.placement.remaining + standbys.len() < self.service.replicas;
            let steps = standbys.iter().filter_map(|other| self.catching_up(*other));
            let mut steps = steps.chain(has_room.then(|| self.addition()).flatten());
            return steps.find(|step| matches!(step, Decision::Act(_))).unwrap_or(Decision::Wait(wait));
        }
        if self.is_alone() {
            let next = match second {
                None => Some(
                    self.addition()
                        .unwrap_or_else(|| Decision::Wait(Wait::NewPods(self.placement.voters(), self.missing()))),
                ),
                Some(second) => self.catching_up(second),
            };
            if let Some(decision) = next {
                return decision;
            }
        }
        let removal = self.placement.lost.first().map(|(slot, _)| Change::Remove { slot: *slot });
        match removal.filter(|it| self.service.is_sovereign() && self.placement.configuration.heir(it).is_some()) {
            Some(removal) => self.change(removal, plan(ChangeStep::Remove)),
            None => self.change(Change::Promote { slot: standby.0 }, plan(ChangeStep::Promote)),
        }
    }

    /// Returns the next step before a standby can be promoted, or `None` if it has caught up.
    fn catching_up(&self, (slot, id): Member) -> Option<Decision> {
        let purpose = self.purpose();
        let pod = self.observed.pod_of(id);
        let target = self.placement.lost.first().copied();
        let plan = |step| self.plan(purpose, step, target, Some((id, pod)));
        let wait = |step, blocker| self.wait(plan(step), blocker);
        let Some((ordinal, replica)) = pod.and_then(|ordinal| Some((ordinal, self.observed.replica(ordinal)?))) else {
            return Some(wait(ChangeStep::CatchUp, Blocker::Newcomer));
        };
        if replica.service.is_none() {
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
        (!replica.caught_up).then(|| wait(ChangeStep::CatchUp, Blocker::Newcomer))
    }

    /// Returns the pods within `spec.replicas` that run neither a member nor a new replica.
    fn missing(&self) -> PodReasons {
        let member = |ordinal: usize| {
            self.observed.replica(ordinal).is_some_and(|it| self.placement.configuration.slot_of(it.id).is_some())
        };
        let newcomer = |ordinal: usize| self.placement.newcomers.iter().any(|(other, _)| *other == ordinal);
        not_ready(self.service, self.observed, |ordinal| member(ordinal) || newcomer(ordinal))
    }

    /// Adds a new replica as a standby. A single voter waits until two are available, so that the service does not get
    /// stuck at two voters.
    fn addition(&self) -> Option<Decision> {
        let (ordinal, replica) = self.placement.newcomers.first().copied()?;
        let coming = self.placement.newcomers.len() + self.placement.configuration.standbys().len();
        if (self.is_alone() && coming < 2) || self.placement.configuration.standbys().len() >= STANDBYS_MAX {
            return None;
        }
        let target = self.placement.lost.first().copied();
        let plan = self.plan(self.purpose(), ChangeStep::AddStandby, target, Some((replica, Some(ordinal))));
        Some(if self.is_short() {
            self.change(Change::AddStandby { replica }, plan)
        } else {
            self.wait(plan, Blocker::Responses)
        })
    }

    fn is_ready(&self, id: ReplicaId) -> bool {
        self.observed.place_of(id).is_some_and(|place| self.observed.is_ready(place, self.genesis))
    }

    /// Returns true if every voter that is not surplus is ready, or if only a straggler is not.
    fn remaining_ready(&self) -> bool {
        let removed = |id: &ReplicaId| self.placement.surplus.iter().any(|((_, removed), _)| removed == id);
        let mut remaining = self.placement.configuration.voters().values().filter(|id| !removed(id));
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
        if let Some(wait) = sites::unreached(self.service, self.genesis, self.observed, newcomer) {
            return Decision::Wait(wait);
        }
        // A signed change does not go to the leader, whose pod may not respond.
        let any = || self.observed.byzantine.as_ref().and(self.observed.replicas().next()).map(|(ordinal, _)| ordinal);
        match (self.blocker(&change, plan.purpose), self.observed.leader(self.genesis).or_else(any)) {
            (None, Some(leader)) => {
                let epoch = self.placement.configuration.epoch();
                Decision::Act(Action::ChangeMembers { leader, change, epoch, plan })
            }
            (Some(blocker), _) => self.wait(plan, blocker),
            (None, None) => self.wait(plan, Blocker::Leader),
        }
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
            Blocker::Newcomer => self.pods_of(plan.newcomer.iter().filter(|(_, pod)| pod.is_none()).map(|(id, _)| *id)),
            Blocker::Settled | Blocker::Heir => BTreeSet::new(),
        };
        let why = |ordinal| (ordinal, why_not_ready(self.service, self.observed, ordinal));
        Decision::Wait(Wait::Members(plan, blocker, pods.into_iter().map(why).collect()))
    }

    /// Returns the pods of these replicas. A replica whose pod is unknown may be in any pod that does not respond.
    fn pods_of(&self, replicas: impl Iterator<Item = ReplicaId>) -> BTreeSet<usize> {
        let places: BTreeSet<Option<usize>> =
            replicas.map(|id| last_known_pod(self.service, self.observed, id)).collect();
        let unresponsive = self.unresponsive().filter(|_| places.contains(&None));
        places.iter().flatten().copied().chain(unresponsive).collect()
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
        let configuration = &self.placement.configuration;
        let (voters, ready) = (self.placement.voters(), self.observed.ready(self.genesis));
        let enough = |voters: usize, ready: usize| ready >= configuration.fault_model().quorum(voters);
        let (after, remaining_ready) = match change {
            Change::AddStandby { .. } => (true, self.remaining_ready()),
            // The standby has caught up, so it counts as ready once it is promoted.
            Change::Promote { .. } => (enough(voters + 1, ready + 1), self.remaining_ready()),
            Change::Remove { slot } => match configuration.voter(*slot) {
                None => (true, true),
                Some(id) if self.is_ready(id) => (enough(voters - 1, ready - 1), self.remaining_ready()),
                Some(_) => (enough(voters - 1, ready), true),
            },
        };
        let is_unfit = |heir| {
            let id = configuration.standbys()[&heir];
            !self.observed.manages(self.service, id) || self.catching_up((heir, id)).is_some()
        };
        blocker(self.genesis, self.observed)
            .or(configuration.heir(change).is_some_and(is_unfit).then_some(Blocker::Heir))
            .or((!after).then_some(Blocker::Quorum))
            .or((!remaining_ready && purpose != Purpose::Replace).then_some(Blocker::Voters))
    }
}
