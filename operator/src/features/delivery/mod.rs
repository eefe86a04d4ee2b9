//! Gets the messages of a machine delivered to the destinations of its spec.
//!
//! The operator tells the service the names of the destinations and of the worker ([`declaration`]), and runs that
//! [`worker`] with the URLs and the [`secrets`]. In a Byzantine service, the worker has a [`key`] of its own. Nothing
//! here is part of the replicas' pod template, and nothing resumes a paused delivery.
//!
//! The condition Delivering follows the worker's own [`report`] on its destinations.
//!
//! Of several sites, only the primary declares and runs a worker. The others check that they could take over. They
//! have no report from the worker, so their condition is never true.
//!
//! A service without destinations causes no request. The condition Delivering outlives the last destination until the
//! worker and the declaration are gone, so that an operator that restarts in between still removes them.

mod declaration;
mod key;
mod report;
mod secrets;
mod worker;

use std::time::{Duration, Instant};

use lockstep_api::reason::Reason;
use lockstep_api::transition::{self, Transition};
use lockstep_client::outbox::Destination;
use serde_json::json;

use crate::build::METRICS_PORT;
use crate::cluster::admin::Admin;
use crate::cluster::namespace::Cluster;
use crate::conditions::{DELIVERING, Draft, READY, Report};
use crate::decide::sites;
use crate::features::tls;
use crate::model::drift;
use crate::model::observed::Observed;
use crate::model::problem::Problem;
use crate::model::site::Place;
use crate::model::validate::Service;

/// The least time between two checks of an unchanged service. A check reads every Secret, and commits blocks in a
/// Byzantine service.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The same while the worker starts, which no watch event marks.
const SOON: Duration = Duration::from_secs(1);

/// What the operator remembers about the delivery of one service.
#[derive(Debug, Default)]
pub struct Delivery {
    /// The destinations that the service has last confirmed.
    declared: Vec<Destination>,
    last: Option<Check>,
    reports: report::Reports,
}

/// A check, which holds for `interval` unless its `inputs` change.
#[derive(Debug)]
struct Check {
    time: Instant,
    interval: Duration,
    /// A hash of what is in force of the spec, the number of ready voters, and whether the service is restoring.
    inputs: (String, usize, bool),
    progress: Progress,
}

/// What keeps messages from being delivered, with the most important first.
#[derive(Clone, Debug)]
pub struct Progress {
    pub(super) obstacles: Vec<Problem>,
    pub(super) is_declared: bool,
    pub(super) worker: WorkerState,
}

/// What the operator knows about the worker.
#[derive(Clone, Debug)]
pub enum WorkerState {
    /// The obstacles include all that keeps it from delivering.
    Known,
    /// Its pod is ready, but the operator gets no report from it.
    Silent,
    /// The site with this name runs it.
    Elsewhere(String),
}

impl Report for Progress {
    fn write(&self, Draft { list, .. }: &mut Draft<'_>) {
        let Some((first, others)) = self.obstacles.split_first() else {
            return match &self.worker {
                WorkerState::Known => list.push(DELIVERING, true, Reason::WorkerRunning, "the worker is running"),
                WorkerState::Silent => {
                    let message = format!(
                        "the worker is running, but the operator cannot ask it about its destinations; let the \
                         operator reach port {METRICS_PORT} of the worker's pod"
                    );
                    list.push_unknown(DELIVERING, Reason::WorkerRunning, &message);
                }
                WorkerState::Elsewhere(site) => {
                    let message =
                        format!("site {site} runs the worker; its condition Delivering says whether it works");
                    list.push_unknown(DELIVERING, Reason::DeliveredElsewhere, &message);
                }
            };
        };
        list.push(DELIVERING, false, first.reason, &first.message);
        for other in others {
            list.amend(DELIVERING, None, &other.message);
        }
        // Calls that send to an undeclared destination fail. Every other obstacle only delays messages.
        if !self.is_declared && list.holds(READY) {
            list.push(READY, false, Reason::DestinationsNotDeclared, &first.message);
        }
    }
}

impl Delivery {
    /// Returns true if the service is known to have every destination of its spec.
    pub fn is_declared(&self, service: &Service) -> bool {
        service.transition != Transition::Overfull
            && declaration::destinations(service).iter().all(|destination| self.declared.contains(destination))
    }

    /// Returns the delay after which the service should be reconciled again.
    pub fn recheck(&self) -> Option<Duration> {
        self.last.as_ref().map(|last| last.interval).filter(|interval| *interval == SOON)
    }

    /// Takes the next steps. Returns `None` for a service that has no destinations and nothing left of earlier ones.
    pub async fn step(
        &mut self,
        cluster: &Cluster<'_>,
        observed: &Observed,
        certificates: &tls::Secrets,
        is_restoring: bool,
        now: Instant,
    ) -> Option<Progress> {
        let service = cluster.service;
        let had_destinations = self.last.is_some() || service.status.condition(DELIVERING).is_some();
        if service.destinations.is_empty() && !had_destinations && !declaration::is_reported(service, observed) {
            return None;
        }

        // The last check stands until its interval ends or its inputs change.
        let ready = service.recorded.as_ref().map_or(0, |genesis| observed.ready(genesis));
        let is_other = |name: &&str| service.site.as_ref().is_some_and(|site| site.name != *name);
        let elsewhere = sites::primary(service, observed).filter(is_other).map(str::to_owned);
        let in_force =
            drift::hash(&json!([service.generation, service.destinations, service.status.proven, elsewhere]));
        let inputs = (in_force, ready, is_restoring);
        if let Some(last) = &self.last
            && last.inputs == inputs
            && now < last.time + last.interval
        {
            return Some(last.progress.clone());
        }

        let mut obstacles = Vec::new();
        if let Err(obstacle) = self.declare(cluster, observed, is_restoring).await {
            obstacles.push(obstacle);
        }
        let mut worker = elsewhere.clone().map_or(WorkerState::Known, WorkerState::Elsewhere);
        // The worker follows the spec also while the service is down.
        if service.recorded.is_some() && !is_restoring {
            let run_here = elsewhere.is_none();
            match worker::reconcile(cluster, certificates, run_here, &mut obstacles).await {
                Ok(Some(running)) => worker = self.ask(service, &running, &mut obstacles, now).await,
                Ok(None) => {}
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        if let Some(obstacle) = withheld(service) {
            obstacles.push(obstacle);
        }
        // `false` sorts first, so the order is: failures, a pause, and what ends by itself.
        obstacles.sort_by_key(|obstacle| {
            (obstacle.reason == Reason::WaitingToDeliver, obstacle.reason == Reason::DeliveryPaused)
        });

        let interval = if obstacles == [worker::starting()] { SOON } else { CHECK_INTERVAL };
        let is_gone = service.destinations.is_empty() && obstacles.is_empty();
        if is_gone {
            self.last = None;
            return None;
        }
        let progress = Progress { obstacles, is_declared: self.is_declared(service), worker };
        self.last = Some(Check { time: now, interval, inputs, progress: progress.clone() });
        Some(progress)
    }

    /// Adds the destinations that a `running` worker cannot use to the `obstacles`.
    async fn ask(
        &mut self,
        service: &Service,
        running: &worker::Running,
        obstacles: &mut Vec<Problem>,
        now: Instant,
    ) -> WorkerState {
        let Some(address) = running.address else { return WorkerState::Silent };
        let Some(unusable) = self.reports.fetch(service, address, now).await else { return WorkerState::Silent };
        // The operator knows better why the worker lacks a Secret.
        let unexplained = unusable.into_iter().filter(|found| !running.lacks_secret.contains(&found.destination));
        obstacles.extend(unexplained.map(|found| found.problem));
        WorkerState::Known
    }

    /// Brings the service's side in line with the spec. Fails unless the service then gives messages to the worker.
    async fn declare(&mut self, cluster: &Cluster<'_>, observed: &Observed, is_restoring: bool) -> Result<(), Problem> {
        let service = cluster.service;
        let wanted = declaration::destinations(service);
        if let Some(obstacle) = sites::settings_obstacle(service, observed) {
            // This site must not change the declaration, but another one may have made it.
            self.declared = declaration::reported(observed);
            if !self.is_declared(service) {
                return Err(waiting(&format!("the destinations are not declared yet: {obstacle}")));
            }
            return match declaration::reported_pause(service, observed) {
                Some(pause) => Err(pause),
                None => Ok(()),
            };
        }

        let admin = admin(service, observed)?;
        // A call without an answer may still have removed the others.
        self.declared.retain(|destination| wanted.contains(destination));
        let result = declaration::reconcile(cluster, observed, &admin).await;
        let obstacle = result.map_err(|problem| match problem.reason {
            Reason::ActionFailed if !self.is_declared(service) => Problem {
                reason: Reason::DestinationsNotDeclared,
                message: format!("the destinations are not declared: {}", problem.message),
            },
            _ => problem,
        })?;
        self.declared = wanted;

        if is_restoring {
            return Err(waiting("the restore has not completed"));
        }
        match obstacle {
            Some(obstacle) => Err(obstacle),
            None => Ok(()),
        }
    }
}

/// Returns the means to call the service. Without a quorum, a call would only hold up the reconcile.
fn admin(service: &Service, observed: &Observed) -> Result<Admin, Problem> {
    let unavailable = || waiting("the service is not available");
    let genesis = service.recorded.as_ref().ok_or_else(unavailable)?;
    if !observed.has_quorum(genesis) || service.is_stopped() {
        return Err(unavailable());
    }
    let any_responding = || observed.replicas().next().map(|(ordinal, _)| ordinal);
    let pod = observed.contact(genesis).or_else(any_responding).ok_or_else(unavailable)?;
    Admin::new(service, observed, Place::Local(pod))
        .ok_or_else(|| waiting("the operator lacks the admin's credentials"))
}

/// Returns the obstacle of destinations that do not have the settings of the spec yet.
fn withheld(service: &Service) -> Option<Problem> {
    match &service.transition {
        Transition::Retaining(names) if !names.is_empty() => Some(waiting(&format!(
            "destination {} keeps its earlier settings until the code and the image of the spec run",
            names.join(", ")
        ))),
        Transition::Overfull => {
            Some(Problem { reason: Reason::DestinationsNotDeclared, message: transition::overfull_message() })
        }
        Transition::Retaining(_) | Transition::Complete => None,
    }
}

fn waiting(message: &str) -> Problem {
    Problem { reason: Reason::WaitingToDeliver, message: message.to_owned() }
}

#[cfg(test)]
mod tests;
