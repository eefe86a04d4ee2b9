//! Holds back the steps that need usable certificates, or a template that is known to start.

use super::decision::{Action, Decision};
use super::refusal::Refusal;
use super::wait::Wait;
use crate::model::object::Kind;
use crate::model::observed::Observed;
use crate::model::problem::Problem;

/// The reason why a service cannot use the pod template that its spec asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldCause {
    /// This Secret of a former resource is about to be deleted.
    Former(String),
    /// An administrator must correct the certificates.
    Problem(Problem),
    /// The trial of the template has not ended. It may have met this obstacle.
    Untried(Option<String>),
    /// The trial has shown this.
    TrialFailed(String),
}

/// The state of such a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// What is wrong.
    pub cause: HoldCause,
    /// True if a replica may be unable to start with the template.
    pub prevents_restarts: bool,
}

impl Hold {
    /// Returns the decision that takes the place of `next`, if that needs the template of the spec or would call the
    /// service converged without it.
    pub(super) fn instead_of(&self, next: &Decision, observed: &Observed) -> Option<Decision> {
        let is_held = match next {
            Decision::Converged => true,
            Decision::Act(Action::Apply(_)) => observed.stateful_set().is_none(),
            Decision::Act(action) => self.prevents_restarts && action.is_rollout_step(),
            Decision::Wait(Wait::Turn(_)) => self.prevents_restarts,
            Decision::Wait(_) | Decision::Refuse(_) => false,
        };
        if !is_held {
            return None;
        }
        Some(match self.cause.clone() {
            HoldCause::Former(name) => Decision::Wait(Wait::FormerObject { kind: Kind::Secret, name, overdue: false }),
            HoldCause::Problem(problem) => Decision::Refuse(Refusal::Tls(problem)),
            HoldCause::Untried(obstacle) => Decision::Wait(Wait::Trial(obstacle)),
            HoldCause::TrialFailed(finding) => Decision::Refuse(Refusal::TrialFailed(finding)),
        })
    }
}

#[cfg(test)]
mod tests {
    use lockstep_api::reason::Reason;

    use super::*;
    use crate::build::tests::objects;
    use crate::decide::Removal;
    use crate::model::validate::tests::example;

    #[test]
    fn only_steps_that_need_certificates_are_held() {
        let objects = objects(&example()).into_iter().map(|object| (object.key(), object)).collect();
        let (new, running) = (Observed::default(), Observed { objects, ..Observed::default() });
        let evict = Action::ReplacePod { ordinal: 2, uid: "uid".into(), by: Removal::Eviction, why: "outdated" };
        let problem = Problem { reason: Reason::CertificateInvalid, message: "expired".into() };
        let wait = Wait::FormerObject { kind: Kind::Secret, name: "old".into(), overdue: false };
        for (cause, instead) in [
            (HoldCause::Former("old".into()), Decision::Wait(wait)),
            (HoldCause::Problem(problem.clone()), Decision::Refuse(Refusal::Tls(problem))),
        ] {
            for prevents_restarts in [false, true] {
                let hold = Hold { cause: cause.clone(), prevents_restarts };
                for (next, observed, is_held) in [
                    (Decision::Converged, &running, true),
                    (Decision::Act(Action::Apply(vec![])), &new, true),
                    (Decision::Act(Action::Apply(vec![])), &running, false),
                    (Decision::Act(evict.clone()), &running, prevents_restarts),
                    (Decision::Act(Action::CreateToken), &new, false),
                    (Decision::Wait(Wait::Stopped), &running, false),
                ] {
                    assert_eq!(hold.instead_of(&next, observed), is_held.then(|| instead.clone()), "{hold:?}: {next}");
                }
            }
        }
    }
}
