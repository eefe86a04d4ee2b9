//! Tests of how the statuses of Jobs and pods are read.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::*;
use crate::build::command_pod::typed;
use crate::cluster::deployment;
use crate::features::backup::job::{self, Progress};
use crate::features::backup::task::Task;

fn pod(phase: &str, state: Value) -> Pod {
    let container =
        json!({"name": "lockstep", "image": "old:1", "imageID": "", "ready": false, "restartCount": 0, "state": state});
    let status = json!({"phase": phase, "containerStatuses": [container]});
    typed(json!({"metadata": {"creationTimestamp": at("08:00")}, "status": status}))
}

pub fn exited(code: i32, message: &str) -> Pod {
    pod("Running", json!({"terminated": {"exitCode": code, "message": message}}))
}

/// Returns the progress of a Job that was created at 08:00, and that has failed for this `reason`, if any.
pub fn progress(reason: Option<&str>, pods: &[Pod], warning: Option<&str>, clock: &str) -> Progress {
    let conditions = reason.map(|reason| json!([{"type": "Failed", "status": "True", "reason": reason}]));
    let job = json!({"metadata": {"creationTimestamp": at("08:00")}, "status": {"conditions": conditions}});
    job::progress(&typed(job), pods, warning, &at(clock))
}

#[test]
fn result_comes_from_the_container_even_if_a_sidecar_keeps_the_pod_running() {
    let pods = [exited(1, r#"{"error": "timeout"}"#), exited(0, r#"{"height": 7}"#)];
    assert_eq!(progress(None, &pods[..1], None, "08:01"), Progress::Retrying("timeout".into()));
    assert_eq!(progress(None, &pods, None, "08:01"), Progress::Succeeded(json!({"height": 7})));
    assert_eq!(progress(None, &[exited(0, r#"{"heig"#)], None, "08:01"), Progress::Unreported);
}

#[test]
fn failure_names_its_cause_on_one_line() {
    let killed = pod("Failed", json!({"terminated": {"exitCode": 137, "reason": "OOMKilled"}}));
    for (pod, cause) in [
        (exited(1, r#"{"error": "access\ndenied\u001b"}"#), "access denied"),
        (exited(2, "error: unrecognized subcommand 'backup'\n\nUsage: lockstep"), "image old:1 is too old"),
        (exited(2, "error: invalid value\n\nFor more information, try '--help'.\n"), "error: invalid value"),
        (exited(101, "starting\npanicked\n\n"), "panicked"),
        (killed, "the pod exceeded its memory limit"),
    ] {
        let found = progress(Some("BackoffLimitExceeded"), &[pod], None, "08:01");
        assert!(matches!(&found, Progress::Failed(error) if error.starts_with(cause)), "{cause}: {found:?}");
    }
    let late = Progress::Failed("the Job did not end within 6 hours".into());
    assert_eq!(progress(Some("DeadlineExceeded"), &[], None, "14:00"), late);
}

#[test]
fn job_of_a_large_volume_gets_more_time() {
    for (size, hours) in [("1Gi", 6), ("360Gi", 6), ("3Ti", 51)] {
        let service = service(&yaml("backup: {S3}").replace("size: 1Gi", &format!("size: {size}")));
        let task = Task::List { store: &service.backup.as_ref().expect("settings").store, service: "" };
        let mut job = json!(job::build(&service, "job".into(), service.owner.clone(), &task, None));
        job["status"] = json!({"conditions": [{"type": "Failed", "status": "True", "reason": "DeadlineExceeded"}]});
        let late = Progress::Failed(format!("the Job did not end within {hours} hours"));
        assert_eq!(job::progress(&typed(job), &[], None, &at("08:00")), late);
    }
}

#[test]
fn job_is_stuck_only_with_a_pending_or_rejected_pod() {
    let stuck = |cause: &str, seconds| Progress::Stuck {
        cause: format!("the pod does not start: {cause}"),
        waited: Duration::from_secs(seconds),
    };
    let waiting = |reason: &str| [pod("Pending", json!({"waiting": {"reason": reason, "message": "no secret"}}))];
    assert_eq!(progress(None, &waiting("CreateContainerConfigError"), None, "08:00:05"), stuck("no secret", 5));
    assert_eq!(progress(None, &waiting("ContainerCreating"), None, "08:00:05"), Progress::Running);
    assert_eq!(progress(None, &waiting("ContainerCreating"), Some("no claim"), "08:01"), stuck("no claim", 60));
    assert_eq!(progress(None, &[], Some("exceeded quota"), "08:01"), stuck("exceeded quota", 60));
    assert_eq!(progress(None, &[], None, "09:00"), Progress::Running, "an evicted pod is about to be replaced");
    assert_eq!(progress(None, &[pod("Running", json!({"running": {}}))], None, "09:00"), Progress::Running);
}

#[test]
fn archiver_is_down_if_it_exits_or_stays_unavailable() {
    let problem = |pod: &Pod, clock| deployment::problem(&Default::default(), Some(pod), Some("no node"), &at(clock));
    assert_eq!(problem(&exited(1, r#"{"error": "access denied"}"#), "08:00:05").as_deref(), Some("access denied"));
    let pending = pod("Pending", json!({}));
    assert_eq!((problem(&pending, "08:00:05"), problem(&pending, "08:02")), (None, Some("no node".into())));
    let unready = pod("Running", json!({"running": {"startedAt": at("08:01")}}));
    assert_eq!(problem(&unready, "08:01:35").as_deref(), Some(deployment::UNREADY));
}
