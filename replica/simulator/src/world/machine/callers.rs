//! The identities of clients. In a run without applications, all are anonymous and cost no random number.

use super::*;
use crate::machine::Script;

/// Two of them differ only in the name, and two only in the role.
const NAMED: [(&str, CallerRole); 3] =
    [("ada", CallerRole::Write), ("bob", CallerRole::Write), ("bob", CallerRole::Admin)];

impl World {
    /// Returns the identity of a session client or the monitor. They also use old releases, which name no caller.
    pub(in crate::world) fn client_caller(&self, client: usize) -> Caller {
        let is_named = self.plan.machine.is_some_and(|plan| plan.has_applications && plan.old_releases == 0);
        if is_named { Caller::new(&format!("c{client}"), CallerRole::Write) } else { Caller::ANONYMOUS }
    }

    pub(super) fn any_caller(&mut self) -> Caller {
        let is_named = self.machine_plan().has_applications && self.random.percent(75);
        if is_named { self.named_caller() } else { Caller::ANONYMOUS }
    }

    /// Returns who sends a script. Sometimes a second caller sends it with the same idempotency key.
    pub(super) fn callers_of(&mut self, script: Script) -> Vec<Caller> {
        if !self.machine_plan().has_applications {
            return vec![Caller::ANONYMOUS];
        }
        let mut callers = vec![if script.has_named_caller() { self.named_caller() } else { Caller::ANONYMOUS }];
        if self.random.percent(10) {
            callers.push(self.named_caller());
        }
        callers
    }

    fn named_caller(&mut self) -> Caller {
        let (name, role) = self.random.pick(&NAMED);
        Caller::new(name, role)
    }
}
