//! Breaks each thing that a condition vouches for, and checks that exactly the conditions that rest on it end.
//!
//! The resulting statuses are also the input of `tests/gitops`, which gives them to kstatus and to the health check for
//! Argo CD. The tests of `backup`, `delivery`, `code` and `zones` cover how each feature finds its problems.

use std::path::Path;

use lockstep_api::backup::{BackupSpec, BackupStatus, Phase, ReplicatedServiceBackup as Backup};
use lockstep_api::reason::Reason;
use lockstep_api::resource::{RestorePhase, Status};
use lockstep_client::{ReplicaStatus, StatusReport, Warning, WarningKind};
use lockstep_types::{Deployment, NotReadyCode};
use serde_json::{Value, json};

use crate::build::command_pod::typed;
use crate::build::tests::objects;
use crate::conditions::tests::at;
use crate::conditions::{self, OBSERVED, READY, Report};
use crate::decide::{Action, Decision, Refusal, Wait};
use crate::features::code::fixtures::{NEW, observed, running, wasm_service};
use crate::features::code::problem::Cause;
use crate::features::{backup, code, delivery};
use crate::model::object::{Kind, ObjectKey};
use crate::model::observed::{Observed, Pod};
use crate::model::problem::Problem;
use crate::model::validate::tests::genesis;
use crate::model::validate::{Invalid, Service};

/// The file that `tests/gitops` reads.
const CASES: &str = "../tests/gitops/cases.jsonl";

/// The inputs of the status of a service that uses every feature.
struct World {
    service: Service,
    observed: Observed,
    decision: Decision,
    failure: Option<&'static str>,
    code: code::Progress,
    delivery: delivery::Progress,
    backups: Reason,
    restore: Option<backup::restore::Report>,
    /// A problem of TLS, the NetworkPolicy, the labels or the quota.
    problem: Option<Reason>,
    is_invalid: bool,
}

fn problem(reason: Reason) -> Problem {
    Problem { reason, message: "the cause".to_owned() }
}

impl World {
    fn healthy() -> Self {
        let backup = super::with("backup: {store: {volume: {claimName: a}}, schedule: '@daily'}").backup;
        let mut world = World {
            service: Service { backup, storage_class: Some("fast".into()), ..wasm_service("") },
            observed: observed(&running(NEW)),
            decision: Decision::Converged,
            failure: None,
            code: code::Progress::Active,
            delivery: delivery::Progress { obstacles: vec![], is_declared: true, worker: delivery::WorkerState::Known },
            backups: Reason::BackupVerified,
            restore: None,
            problem: None,
            is_invalid: false,
        };
        world.service.status = world.status();
        world
    }

    fn status(&self) -> Status {
        if self.is_invalid {
            return conditions::invalid(
                &self.service.status,
                Some(1),
                &Invalid::Spec(vec!["the cause".into()]),
                &at(1),
            );
        }
        let health = Some(backup::Health { reason: self.backups, message: "the cause".to_owned() });
        let (backups, problem) = (backup::Report { summary: None, health }, self.problem.map(problem));
        let reports: [&dyn Report; 5] = [&self.code, &self.restore, &self.delivery, &backups, &problem];
        conditions::status(&self.service, &self.observed, &self.decision, self.failure, &reports, &at(1))
    }

    fn pod(&mut self, ordinal: usize) -> &mut Pod {
        self.observed.pods.get_mut(&ordinal).expect("a pod")
    }

    fn lose(&mut self, ordinals: &[usize]) {
        ordinals.iter().for_each(|ordinal| self.pod(*ordinal).replica = None);
        self.decision = Decision::Wait(Wait::NotReady(ordinals.iter().map(|ordinal| (*ordinal, None)).collect()));
    }

    fn roll_to_a_stuck_pod(&mut self, unschedulable: bool) {
        let pod = self.pod(2);
        (pod.replica, pod.stuck, pod.overdue, pod.unschedulable) =
            (None, Some("cannot run".into()), true, unschedulable);
        self.decision = Decision::Wait(Wait::Rolling(vec![(2, None)]));
    }

    fn await_trial(&mut self, decision: Decision) {
        (self.pod(0).revision, self.decision) = ("old".into(), decision);
    }

    fn fence(&mut self) {
        self.pod(2).replica.as_mut().expect("a replica").not_ready = Some(NotReadyCode::Diverged);
        self.decision = Decision::Wait(Wait::NotReady(vec![(2, None)]));
    }

    fn stop_committing(&mut self) {
        let status =
            ReplicaStatus { service: Some(genesis(3).service), ..ReplicaStatus::unborn(genesis(3).voters[0], 1) };
        let mut report = StatusReport::new(status, None);
        report.warnings = vec![Warning::new(WarningKind::Progress, true, "no commit".to_owned())];
        self.observed.details.reports.insert(0, report);
    }

    fn grow(&mut self, failure: Option<&'static str>) {
        self.decision =
            Decision::Act(Action::GrowVolumes { claims: vec![0], underlying: Box::new(Decision::Converged) });
        self.failure = failure;
    }

    fn restore(&mut self, phase: RestorePhase) {
        let report = self.restore.get_or_insert_default();
        (report.status.phase, report.is_unsatisfied) = (phase, phase == RestorePhase::Refused);
    }

    fn obstruct_delivery(&mut self, reason: Reason) {
        self.delivery.obstacles.push(problem(reason));
        self.delivery.is_declared = reason != Reason::DestinationsNotDeclared;
    }

    fn claim_class(&mut self, class: &str) {
        self.observed.details.claims.insert(0, typed(json!({"metadata": {}, "spec": {"storageClassName": class}})));
    }

    fn template_class(&mut self, class: &str) {
        let built = objects(&Service { storage_class: Some(class.into()), ..self.service.clone() });
        self.observed.objects = built.into_iter().map(|object| (object.key(), object)).collect();
    }
}

/// What kstatus and Argo CD must say.
type Verdict = (&'static str, &'static str);
const HEALTHY: Verdict = ("Current", "Healthy");
const PENDING: Verdict = ("InProgress", "Progressing");
const IMPAIRED: Verdict = ("InProgress", "Degraded");
const FAILED: Verdict = ("Failed", "Degraded");
const STOPPED: Verdict = ("InProgress", "Suspended");

/// A name, a change, the conditions that it ends, and the verdict.
type Case = (&'static str, fn(&mut World), &'static str, Verdict);

#[rustfmt::skip]
const SERVICES: &[Case] = &[
    ("nothing is wrong", |_| {}, "", HEALTHY),
    ("a replica is down", |w| w.lose(&[2]), "Ready FaultTolerant", IMPAIRED),
    ("a replica is fenced", |w| w.fence(), "Ready FaultTolerant", IMPAIRED),
    ("the quorum is lost", |w| w.lose(&[1, 2]), "Ready Available FaultTolerant", IMPAIRED),
    ("no block commits", |w| w.stop_committing(), "Ready Available FaultTolerant", IMPAIRED),
    ("a pod is outdated", |w| w.pod(2).revision = "old".into(), "Ready", PENDING),
    ("voters are missing", |w| w.service.replicas = 5, "Ready", PENDING),
    ("the image does not run", |w| w.roll_to_a_stuck_pod(false), "Ready FaultTolerant", FAILED),
    ("a pod waits for a node", |w| w.roll_to_a_stuck_pod(true), "Ready FaultTolerant", PENDING),
    ("a trial runs", |w| w.await_trial(Decision::Wait(Wait::Trial(None))), "Ready", PENDING),
    ("a trial fails", |w| w.await_trial(Decision::Refuse(Refusal::TrialFailed("the cause".into()))), "Ready", FAILED),
    ("objects are applied", |w| w.decision = Decision::Act(Action::Apply(vec![])), "Ready", PENDING),
    ("an object is being deleted", |w| w.decision = former_service(), "Ready", PENDING),
    ("a name is taken", |w| w.decision = taken_service(), "Ready", FAILED),
    ("a policy or a certificate has no name", |w| w.problem = Some(Reason::NameTaken), "Ready", FAILED),
    ("a policy or a certificate waits", |w| w.problem = Some(Reason::WaitingForDeletion), "Ready", PENDING),
    ("a write of a feature fails", |w| w.problem = Some(Reason::ActionFailed), "Ready", FAILED),
    ("a certificate is invalid", |w| w.problem = Some(Reason::CertificateInvalid), "Ready", FAILED),
    ("a certificate expires soon", |w| w.problem = Some(Reason::CertificateExpiring), "", HEALTHY),
    ("the quota is refused", |w| w.problem = Some(Reason::QuotaNotApplied), "Ready", FAILED),
    ("the volumes grow", |w| w.grow(None), "", PENDING),
    ("the volumes may not grow", |w| w.grow(Some("forbidden")), "Ready", FAILED),
    ("the volumes do not grow", |w| w.problem = Some(Reason::Stalled), "Ready", FAILED),
    ("a claim has the class", |w| w.claim_class("fast"), "", HEALTHY),
    ("a claim has another class", |w| w.claim_class("slow"), "Ready", FAILED),
    ("new claims would get another class", |w| w.template_class("typo"), "Ready", FAILED),
    ("there is no code", |w| (w.observed, w.code) = no_code(), "Ready Available CodeActive", PENDING),
    ("new code compiles", |w| w.code = code::Progress::Compiling, "Ready CodeActive", PENDING),
    ("new code or limits fail", |w| w.code = failed_code(), "Ready CodeActive", FAILED),
    ("a restore runs", |w| w.restore(RestorePhase::Running), "Ready Available", PENDING),
    ("a restore fails", |w| w.restore(RestorePhase::Failed), "Ready Available", FAILED),
    ("a restore comes too late", |w| w.restore(RestorePhase::Refused), "Ready", FAILED),
    ("the worker starts", |w| w.obstruct_delivery(Reason::WaitingToDeliver), "Delivering", PENDING),
    ("the worker is down", |w| w.obstruct_delivery(Reason::WorkerDown), "Delivering", FAILED),
    ("the worker lacks a Secret", |w| w.obstruct_delivery(Reason::DestinationSecretUnusable), "Delivering", FAILED),
    ("delivery is paused", |w| w.obstruct_delivery(Reason::DeliveryPaused), "Delivering", HEALTHY),
    ("a destination is unknown", |w| w.obstruct_delivery(Reason::DestinationsNotDeclared), "Ready Delivering", FAILED),
    ("the first backup runs", |w| w.backups = Reason::NoBackup, "BackedUp", PENDING),
    ("the archive is unchecked", |w| w.backups = Reason::WaitingForArchive, "BackedUp", PENDING),
    ("the store is missing", |w| w.backups = Reason::ConsentMissing, "BackedUp", FAILED),
    ("a backup fails", |w| w.backups = Reason::BackupFailed, "BackedUp", FAILED),
    ("the store loses a backup", |w| w.backups = Reason::StoreDamaged, "BackedUp", FAILED),
    ("the store fills up", |w| w.backups = Reason::StoreNearlyFull, "BackedUp", HEALTHY),
    ("it is stopped", |w| w.decision = Decision::Wait(Wait::Stopped), "Ready Available FaultTolerant", STOPPED),
    ("it is invalid", |w| w.is_invalid = true, "Ready Available FaultTolerant CodeActive Delivering BackedUp", FAILED),
];

fn former_service() -> Decision {
    Decision::Wait(Wait::FormerObject { kind: Kind::Service, name: "kv".into(), overdue: false })
}

fn taken_service() -> Decision {
    Decision::Refuse(Refusal::NameTaken { objects: vec![ObjectKey { kind: Kind::Service, name: "kv".into() }] })
}

fn no_code() -> (Observed, code::Progress) {
    (observed(&Deployment::default()), code::Progress::WaitingForUpload)
}

fn failed_code() -> code::Progress {
    code::Progress::Failed(Cause::MigrationFailed.because("the cause"))
}

/// Returns the status after each change.
fn statuses() -> impl Iterator<Item = (&'static Case, Status)> {
    let healthy = World::healthy();
    SERVICES.iter().map(move |case| {
        let (service, observed, decision) = (healthy.service.clone(), healthy.observed.clone(), Decision::Converged);
        let (code, delivery) = (healthy.code.clone(), healthy.delivery.clone());
        let mut world = World { service, observed, decision, code, delivery, restore: None, ..healthy };
        case.1(&mut world);
        (case, world.status())
    })
}

#[test]
fn each_fault_ends_the_conditions_that_vouch_for_it() {
    for ((name, _, expected, _), status) in statuses() {
        let has_ended = |type_: &&str| status.condition(type_).is_some_and(|condition| condition.status != "True");
        assert_eq!(
            Vec::from_iter([READY].into_iter().chain(OBSERVED).filter(has_ended)).join(" "),
            *expected,
            "{name}"
        );
    }
}

#[test]
fn cases_for_deployment_tools_are_up_to_date() {
    let line = |name: &str, kind: &str, status: Value, (kstatus, argocd): Verdict| {
        let short = |it: &Value| json!({"type": it["type"], "status": it["status"], "reason": it["reason"]});
        let conditions: Vec<_> = status["conditions"].as_array().expect("conditions").iter().map(short).collect();
        let status = json!({"observedGeneration": status["observedGeneration"], "conditions": conditions});
        format!("{}\n", json!({"case": name, "kind": kind, "kstatus": kstatus, "argocd": argocd, "status": status}))
    };
    let services =
        statuses().map(|((name, .., verdict), status)| line(name, lockstep_api::KIND, json!(status), *verdict));
    let phases = [Phase::Pending, Phase::Verifying, Phase::Completed, Phase::Failed];
    let backups = phases.into_iter().zip([PENDING, PENDING, HEALTHY, FAILED]).map(|(phase, verdict)| {
        let (mut backup, mut status) = (Backup::new("manual", BackupSpec::of("kv")), BackupStatus::default());
        (backup.metadata.generation, status.phase) = (Some(1), phase);
        let status = backup::status::with_conditions(&backup, status, &at(1));
        line(&format!("a backup is {phase:?}"), lockstep_api::backup::KIND, json!(status), verdict)
    });
    let (fresh, path) = (String::from_iter(services.chain(backups)), Path::new(env!("CARGO_MANIFEST_DIR")).join(CASES));
    if std::env::var_os("UPDATE_FIXTURES").is_some() {
        std::fs::write(&path, &fresh).expect("the file is writable");
    }
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(stored == fresh, "{CASES} is stale; repeat this test with UPDATE_FIXTURES=1, and run tests/run gitops");
}
