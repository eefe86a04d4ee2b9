//! Decides when to start an attempt to activate code, and what to report in the meantime.

use std::time::{Duration, Instant};

use lockstep_types::Deployment;

use super::fetch::Fetcher;
use super::install::{Install, Task, migration_failed};
use super::problem::{Cause, Problem};
use super::{Progress, reporter, restored};
use crate::cluster::admin::Admin;
use crate::cluster::context::Context;
use crate::conditions::CODE_ACTIVE;
use crate::decide::sites;
use crate::model::code::{Source, Wanted};
use crate::model::observed::Observed;
use crate::model::site::Place;
use crate::model::validate::Service;

/// The delay of the first retry, and the interval at which a running attempt is checked.
const SOON: Duration = Duration::from_secs(1);
/// The longest delay of a retry that costs only a request within the cluster.
const CHEAP_RETRY_MAX: Duration = Duration::from_secs(30);
/// The longest delay of a retry that downloads or compiles the code again.
const COSTLY_RETRY_MAX: Duration = Duration::from_secs(300);
/// The number of interrupted attempts that are not reported. An election is enough to interrupt one.
const INTERRUPTIONS_TOLERATED: u32 = 2;

/// What the operator remembers about the code of one service. A change of `spec.stateMachine.wasm` discards it, which
/// cancels a running attempt and ends the backoff.
#[derive(Debug, Default)]
pub struct Driver {
    wanted: Option<Wanted>,
    task: Option<Task>,
    failure: Option<Failure>,
    /// The time since which the service has been waiting for an upload.
    waiting_since: Option<Instant>,
    /// The delay after which the service should be reconciled again.
    recheck: Option<Duration>,
}

/// The last of one or more consecutive failed attempts.
#[derive(Clone, Debug)]
struct Failure {
    problem: Problem,
    count: u32,
    retry_at: Instant,
}

/// The next step while no attempt is running.
#[derive(Debug, PartialEq, Eq)]
enum Plan {
    /// Do nothing, and report this.
    Report(Progress),
    /// Start an attempt, which first fetches the code if there is a source.
    Start(Option<Source>),
}

impl Driver {
    /// Takes the next step without waiting for anything. Returns `None` for a built-in state machine.
    ///
    /// An attempt starts only once the service `knows_destinations`, because even a migration may send messages.
    pub fn step(
        &mut self,
        context: &Context,
        service: &Service,
        observed: &Observed,
        knows_destinations: bool,
        now: Instant,
    ) -> Option<Progress> {
        let wanted = service.code.as_ref()?;
        if self.wanted.as_ref() != Some(wanted) {
            *self = Driver { wanted: Some(wanted.clone()), ..Driver::default() };
        }

        let reporter = reporter(service, observed);
        if reporter.is_some_and(|(_, deployment)| wanted.is_active(deployment)) {
            *self = Driver { wanted: self.wanted.take(), ..Driver::default() };
            return Some(Progress::Active);
        }
        if let Some((_, deployment)) = reporter {
            if restored::may_be_missing(observed, deployment) {
                self.recheck = Some(SOON);
                return Some(Progress::Unknown);
            }
            if restored::is_kept(service)
                && let Some(restored) = restored::differing_code(service, observed, deployment)
            {
                self.task = None;
                self.recheck = None;
                return Some(Progress::HeldBack { restored });
            }
        }
        if reporter.is_some()
            && let Some(obstacle) = sites::settings_obstacle(service, observed)
        {
            // Dropping the task cancels a running attempt.
            self.task = None;
            self.recheck = None;
            return Some(Progress::WaitingForSites(obstacle));
        }

        self.recheck = Some(SOON);
        if let Some(progress) = self.check_task(wanted, now) {
            return Some(progress);
        }

        debug_assert!(self.task.is_none(), "the next step is planned only while no attempt is running");
        let admin = reporter.and_then(|(ordinal, _)| Admin::new(service, observed, Place::Local(ordinal)));
        let (Some(admin), Some((_, deployment))) = (admin, reporter) else {
            self.recheck = None;
            return Some(Progress::Unknown);
        };
        let reported = service.status.condition(CODE_ACTIVE).map(|condition| condition.reason.as_str());
        Some(match plan(wanted, deployment, self.failure.as_ref(), reported, now) {
            Plan::Report(progress) => {
                self.recheck = self.idle_delay(&progress, now);
                progress
            }
            Plan::Start(_) if !knows_destinations => {
                self.recheck = None;
                Progress::WaitingForDestinations
            }
            Plan::Start(source) => {
                let fetcher = Fetcher::new(context, service);
                let slots = context.fetch_slots.clone();
                let task = Install { wanted: wanted.clone(), source, fetcher, slots, admin }.spawn();
                let phase = self.task.insert(task).progress();
                during_attempt(phase, self.failure.as_ref())
            }
        })
    }

    /// Returns the delay after which the code needs another reconcile, if it does. No watch event marks its progress.
    pub fn recheck(&self) -> Option<Duration> {
        self.recheck
    }

    /// Returns true while an attempt is running.
    pub fn is_busy(&self) -> bool {
        self.task.is_some()
    }

    /// Collects the result of the attempt. Returns the progress unless there is a next step to plan.
    fn check_task(&mut self, wanted: &Wanted, now: Instant) -> Option<Progress> {
        let task = self.task.as_mut()?;
        let Some(result) = task.result() else { return Some(during_attempt(task.progress(), self.failure.as_ref())) };
        self.task = None;
        match result {
            // The observation predates the activation. The next one will confirm it.
            Ok(()) => {
                self.failure = None;
                Some(Progress::Compiling)
            }
            Err(problem) => {
                let earlier = self.failure.as_ref().filter(|earlier| earlier.problem.cause == problem.cause);
                let count = earlier.map_or(1, |earlier| earlier.count.saturating_add(1));
                let retry_at = now + backoff(wanted, problem.cause, count);
                self.failure = Some(Failure { problem, count, retry_at });
                None
            }
        }
    }

    /// Returns the delay of the next reconcile while no attempt is running, if a timer is needed.
    fn idle_delay(&mut self, progress: &Progress, now: Instant) -> Option<Duration> {
        if *progress == Progress::WaitingForUpload {
            // An upload usually follows the change of the spec within seconds.
            let waited = now.duration_since(*self.waiting_since.get_or_insert(now));
            return Some(SOON.max(waited / 10));
        }
        let failure = self.failure.as_ref().filter(|failure| failure.retry_at > now)?;
        Some(failure.retry_at - now)
    }
}

/// Plans the next step towards code that is not active. `reported` is the reason of the CodeActive condition.
fn plan(
    wanted: &Wanted,
    deployment: &Deployment,
    failure: Option<&Failure>,
    reported: Option<&str>,
    now: Instant,
) -> Plan {
    if let Some(problem) = known_migration_failure(wanted, deployment, failure, reported) {
        return Plan::Report(Progress::Failed(problem));
    }
    let source = match (deployment.stored(wanted.id), &wanted.source) {
        (Some(_), _) => None,
        (None, Some(source)) => Some(source.clone()),
        (None, None) => return Plan::Report(Progress::WaitingForUpload),
    };
    // Code that someone has uploaded in the meantime makes a problem with the source irrelevant.
    let applies = |failure: &&Failure| source.is_some() || !concerns_source(failure.problem.cause);
    let backing_off = failure.filter(applies).filter(|failure| now < failure.retry_at);
    let Some(failure) = backing_off else { return Plan::Start(source) };
    if failure.is_reported() {
        return Plan::Report(Progress::Failed(failure.problem.clone()));
    }
    // A tolerated interruption shows as the phase with which the retry will begin.
    Plan::Report(source.map_or(Progress::Compiling, Progress::Fetching))
}

/// Returns the failure of the code's migration, if it has run since the spec last asked for this code.
///
/// A migration blocks all requests while it runs, so it is not retried. The condition carries that knowledge across a
/// restart of the operator. A spec that names other code and then returns to this one gets another attempt.
fn known_migration_failure(
    wanted: &Wanted,
    deployment: &Deployment,
    failure: Option<&Failure>,
    reported: Option<&str>,
) -> Option<Problem> {
    // The replicas' record counts only after an attempt for this spec. An interrupted call may have run the migration
    // without returning its result.
    let problem = failure.map(|failure| &failure.problem);
    let was_attempted =
        problem.is_some_and(|problem| matches!(problem.cause, Cause::MigrationFailed | Cause::Interrupted));
    let was_reported = reported == Some(Cause::MigrationFailed.reason().as_str());
    let logged = deployment.failed.as_ref().filter(|failed| failed.id == wanted.id && failed.limits == wanted.limits);
    if (was_attempted || was_reported)
        && let Some(failed) = logged
    {
        // Code that is active already has nothing to migrate, so it has failed to start within the new limits.
        let is_active = deployment.active.is_some_and(|active| active.id == wanted.id);
        let what = if is_active { "it fails with the new limits" } else { "the migration failed and was rolled back" };
        return Some(migration_failed(wanted, format!("{what}: {}", failed.failure)));
    }

    // The observation may predate the failure that the attempt has returned.
    problem.filter(|problem| problem.cause == Cause::MigrationFailed).cloned()
}

/// Keeps reporting a problem while a retry repeats the step that failed, so that the condition does not flap.
fn during_attempt(phase: Progress, failure: Option<&Failure>) -> Progress {
    let Some(failure) = failure else { return phase };
    // An attempt that compiles is past the source, so a problem with the source is over.
    let is_overcome = phase == Progress::Compiling && concerns_source(failure.problem.cause);
    if failure.is_reported() && !is_overcome { Progress::Failed(failure.problem.clone()) } else { phase }
}

impl Failure {
    fn is_reported(&self) -> bool {
        self.problem.cause != Cause::Interrupted || self.count > INTERRUPTIONS_TOLERATED
    }
}

/// Returns true for a cause that arises while the code is fetched or checked, before the service stores it.
fn concerns_source(cause: Cause) -> bool {
    !matches!(cause, Cause::CompilationFailed | Cause::MigrationFailed | Cause::Interrupted)
}

/// Returns the delay after `count` consecutive failures. It doubles with each.
fn backoff(wanted: &Wanted, cause: Cause, count: u32) -> Duration {
    let costly = match cause {
        Cause::CompilationFailed | Cause::CodeInvalid | Cause::CodeTooLarge => true,
        Cause::HashMismatch | Cause::ArtifactInvalid => matches!(wanted.source, Some(Source::Oci(_))),
        _ => false,
    };
    let delay = SOON.saturating_mul(2_u32.saturating_pow(count.saturating_sub(1)));
    delay.min(if costly { COSTLY_RETRY_MAX } else { CHEAP_RETRY_MAX })
}

#[cfg(test)]
mod tests;
