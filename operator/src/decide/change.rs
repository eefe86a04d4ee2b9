//! The description of a membership change in progress, as conditions and `status.operation` show it.

use std::fmt;

use lockstep_api::reason::Reason;
use lockstep_types::{ReplicaId, Slot};

use super::text::list;
use crate::model::validate::Service;

/// A member's slot and identity.
pub type Member = (Slot, ReplicaId);

/// A membership change in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberChange {
    /// The goal of the change.
    pub purpose: Purpose,
    /// The next step.
    pub step: ChangeStep,
    /// The lost or surplus member that will be removed.
    pub target: Option<Member>,
    /// The replica that is being added, and its pod if it responds.
    pub newcomer: Option<(ReplicaId, Option<usize>)>,
    /// The current number of voters.
    pub voters: usize,
}

/// The goal of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Replace a member whose volume is lost.
    Replace,
    /// Increase the number of voters.
    ScaleUp,
    /// Decrease the number of voters.
    ScaleDown,
}

/// The steps of a membership change, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeStep {
    /// The leader assigns the new replica a slot.
    AddStandby,
    /// The new replica learns its service and its slot.
    Join,
    /// The new replica fetches the state and the log.
    CatchUp,
    /// The new replica becomes a voter.
    Promote,
    /// The member to be removed transfers its leadership.
    HandOver,
    /// The leader removes the member.
    Remove,
}

/// The reason why a step has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocker {
    /// A pod that does not respond may run the member that appears to be lost.
    Responses,
    /// There is no ready leader, or it does not know the newest configuration yet.
    Leader,
    /// Too few voters are ready.
    Quorum,
    /// Scaling needs all remaining voters to be ready.
    Voters,
    /// The previous change has not settled.
    Settled,
    /// The new replica has not caught up, or does not respond.
    Newcomer,
    /// The standby that would take the vote of the removed member is another site's, or has not caught up.
    Heir,
}

impl MemberChange {
    /// Returns the reason for conditions.
    pub fn reason(&self) -> Reason {
        match self.purpose {
            Purpose::Replace => Reason::ReplacingMember,
            Purpose::ScaleUp => Reason::ScalingUp,
            Purpose::ScaleDown => Reason::ScalingDown,
        }
    }

    /// Returns the message for conditions.
    pub fn describe(&self, service: &Service) -> String {
        let MemberChange { purpose, step, target, newcomer, voters } = self;
        let target = target.map(|(slot, id)| format!("replica {id} ({slot})"));
        let newcomer = newcomer.map(|(id, pod)| match pod {
            Some(ordinal) => format!("{id} in {}", service.pod_name(ordinal)),
            None => id.to_string(),
        });
        match purpose {
            Purpose::Replace => {
                let lost = target.map_or_else(|| "a lost replica".to_owned(), |target| format!("lost {target}"));
                let replacement = newcomer.map(|newcomer| format!(" with {newcomer}")).unwrap_or_default();
                format!("replacing {lost}{replacement}: {step}")
            }
            Purpose::ScaleUp | Purpose::ScaleDown => {
                let subject = newcomer.map(|newcomer| format!("replica {newcomer}")).or(target);
                let subject = subject.map(|subject| format!("; {subject}")).unwrap_or_default();
                format!("{}{subject}: {step}", scaling_progress(*voters, service.replicas))
            }
        }
    }
}

impl Blocker {
    /// Returns the message for conditions, with the `pods` that are being waited for.
    pub fn describe(&self, service: &Service, pods: &[(usize, Option<String>)]) -> String {
        if pods.is_empty() { self.to_string() } else { format!("{self}: {}", list(service, pods)) }
    }
}

/// Describes how far scaling has come.
pub fn scaling_progress(voters: usize, wanted: usize) -> String {
    if voters > wanted {
        format!("scaling down to {wanted}, {voters} replicas vote")
    } else {
        format!("scaling to {wanted}, {voters} of {wanted} replicas vote")
    }
}

impl fmt::Display for ChangeStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ChangeStep::AddStandby => "adding the new replica as a standby",
            ChangeStep::Join => "the new replica is joining",
            ChangeStep::CatchUp => "the new replica is catching up",
            ChangeStep::Promote => "promoting the new replica",
            ChangeStep::HandOver => "transferring leadership",
            ChangeStep::Remove => "removing the member",
        })
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Blocker::Responses => "waiting until every pod responds, because one of them may run the missing member",
            Blocker::Leader => "waiting until a leader is known and ready",
            Blocker::Quorum => "waiting until a quorum of the voters is ready",
            Blocker::Voters => "waiting until all remaining voters are ready",
            Blocker::Settled => "waiting until the last membership change has settled",
            Blocker::Newcomer => "waiting until it responds and has caught up",
            Blocker::Heir => "the newest standby would take the vote, but it is another site's or has not caught up",
        })
    }
}
