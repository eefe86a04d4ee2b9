//! The administrator of a run with applications, who interferes while the faults last and then lets the outbox drain.

use lockstep_types::CodeLimits;
use lockstep_types::outbox::{Declaration, Destination};

use super::workers::WORKER_NAME;
use super::*;
use crate::machine::application::{BACKFILL, ITSELF, PROVIDER};

impl World {
    pub(super) fn administer(&mut self) {
        let next = self.random.around(self.plan.second / 2);
        self.schedule(next, WorkloadEvent::Administer);
        if self.lacks_code() {
            return;
        }
        self.repair_code();
        if let Some(control) = self.next_control() {
            let caller = if self.random.percent(10) { self.any_caller() } else { Caller::ADMIN };
            let target = self.victim();
            self.send_call(0, target, Call::Control(caller, control));
        }
    }

    fn repair_code(&mut self) {
        if !self.machine_checker().runs_application() {
            // This starts below feature level 5, so the first application follows the raise closely.
            self.work_toward(Program::ALL[1]);
        } else if self.phase != Phase::Chaos {
            self.end_timer_backoff();
        }
    }

    /// Activates the code again if a timer has failed repeatedly. Its backoff can outlast the run, but any activation
    /// ends it.
    pub(in crate::world) fn end_timer_backoff(&mut self) {
        let Some(checker) = &self.checkers.machine else { return };
        let deployment = &checker.status().deployment;
        if let Some(active) = deployment.active
            && checker.backs_off()
        {
            let limits = CodeLimits { steps: deployment.limits.steps + 1, ..deployment.limits };
            let command = Command::ActivateCode { id: active.id, limits, expected_version: deployment.version };
            let target = self.victim();
            self.send_call(0, target, command.into());
        }
    }

    fn next_control(&mut self) -> Option<Control> {
        let backlog = self.machine_checker().backlog();
        let message = backlog.get(self.random.below(backlog.len() as u64) as usize).cloned();
        match self.random.below(20) {
            _ if self.machine_checker().is_paused() => Some(Control::Pause(false)),
            _ if self.phase != Phase::Chaos => None,
            0..10 if !self.machine_checker().has_destinations() => {
                let destinations = vec![Destination::new(PROVIDER, false), Destination::new(ITSELF, true)];
                Some(Control::Declare(Declaration::new(destinations, vec![WORKER_NAME.into()])))
            }
            10 | 11 => message.map(|(destination, id)| Control::Cancel(destination, id)),
            12 => message.map(|(destination, id)| Control::Discard(destination, id)),
            13 => Some(Control::Pause(true)),
            14 => Some(Control::CancelBackfill(BACKFILL.into())),
            _ => None,
        }
    }
}
