//! Writes the resource's status and publishes events. An unchanged status is not written.

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, DynamicObject, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, ObjectMeta};
use kube::runtime::events::{Event, EventType};
use kube::{Resource, ResourceExt};
use lockstep_api::reason::Reason;
use lockstep_api::resource::{ReplicatedService, Status};
use serde_json::{Value, json};

use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::conditions::{
    AVAILABLE, BACKED_UP, CODE_ACTIVE, DEGRADED, DELIVERING, LEADER_IN_PREFERRED_ZONE, OBSERVED, PROGRESSING, READY,
    RECONCILING, REPLICA_FAULTY, SECURITY_WARNING, SPREAD, STALLED, WEB_CONFIGURED,
};
use crate::decide::Action;
use crate::model::drift;
use crate::model::object::{Kind, MANAGER};
use crate::model::validate::Service;

/// Returns the current time, truncated to seconds as the API server stores it.
pub fn now() -> Time {
    let now = Timestamp::now();
    Time(Timestamp::from_second(now.as_second()).unwrap_or(now))
}

/// Writes `status` if it differs from the resource's, and publishes events for the conditions that changed.
///
/// The write carries the resource version that was read, so it fails with a conflict if the resource has changed since.
/// Two operators can therefore never record two different genesis values (counterexample "unrecorded-genesis").
pub async fn status(context: &Context, resource: &ReplicatedService, status: Status) -> Result<(), Error> {
    let previous = resource.status.clone().unwrap_or_default();
    if previous == status {
        return Ok(());
    }
    let mut changed = resource.clone();
    changed.metadata.managed_fields = None;
    changed.status = Some(status.clone());
    let api: Api<ReplicatedService> =
        Api::namespaced(context.client.clone(), &resource.namespace().unwrap_or_default());
    let parameters = PostParams { field_manager: Some(MANAGER.to_owned()), ..Default::default() };
    context.metrics.count_write(Kind::ReplicatedService);
    api.replace_status(&resource.name_any(), &parameters, &changed)
        .await
        .map_err(Error::kube("failed to write the status"))?;
    transitions(context, &resource.object_ref(&()), &previous, &status).await;
    Ok(())
}

/// Logs a completed action and publishes an event for it.
pub async fn action_completed(context: &Context, resource: &ReplicatedService, service: &Service, action: &Action) {
    let note = action.describe(service);
    let reason = action.reason().as_str();
    tracing::info!(service = %service.name, namespace = %service.namespace, reason, detail = %note, "action completed");
    let pod = action.pod().map(|ordinal| ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        name: Some(service.pod_name(ordinal)),
        namespace: Some(service.namespace.clone()),
        ..Default::default()
    });
    publish(context, &resource.object_ref(&()), pod, EventType::Normal, reason, &note).await;
}

/// Logs a routine change that is not an action of the decision, and publishes an event for it.
pub async fn routine(context: &Context, resource: &ReplicatedService, reason: Reason, note: &str) {
    let reason = reason.as_str();
    let service = resource.name_any();
    let namespace = resource.namespace().unwrap_or_default();
    tracing::info!(service, namespace, reason, detail = note, "action completed");
    publish(context, &resource.object_ref(&()), None, EventType::Normal, reason, note).await;
}

/// Reports a resource that cannot be deserialized, in its status and in one event.
///
/// The resource does not fit its Rust type, so the status is patched as JSON.
pub async fn unreadable(context: &Context, meta: &ObjectMeta, error: &str) -> Result<(), Error> {
    let kind = ApiResource::erase::<ReplicatedService>(&());
    let name = meta.name.clone().unwrap_or_default();
    let namespace = meta.namespace.clone().unwrap_or_default();
    let api: Api<DynamicObject> = Api::namespaced_with(context.client.clone(), &namespace, &kind);
    let message = format!("the resource cannot be read: {error}; correct it, or install the CRD of this release");
    let Some(found) = api.get_opt(&name).await.map_err(Error::kube("failed to read the resource"))? else {
        return Ok(());
    };
    let previous: Vec<_> = found.data["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let is_reported = |condition: &Value| {
        condition["type"] == STALLED
            && condition["message"] == message.as_str()
            && condition["observedGeneration"] == json!(meta.generation)
    };
    if previous.iter().any(is_reported) {
        return Ok(());
    }

    // Ready, Degraded and Stalled are replaced. A condition that rests on an observation can no longer be true.
    let condition = |type_: &str, status: &str| {
        json!({"type": type_, "status": status, "reason": Reason::Unreadable.as_str(), "message": message,
               "observedGeneration": meta.generation, "lastTransitionTime": now()})
    };
    let carry_over = |previous: &Value| match previous["type"].as_str()? {
        READY | DEGRADED | STALLED | RECONCILING => None,
        type_ if OBSERVED.contains(&type_) && previous["status"] == "True" => Some(condition(type_, "Unknown")),
        _ => Some(previous.clone()),
    };
    let mut conditions: Vec<_> = previous.iter().filter_map(carry_over).collect();
    conditions.extend([condition(READY, "False"), condition(DEGRADED, "True"), condition(STALLED, "True")]);
    let patch = json!({"status": {"observedGeneration": meta.generation, "conditions": conditions}});
    context.metrics.count_write(Kind::ReplicatedService);
    api.patch_status(&name, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .map_err(Error::kube("failed to write the status"))?;

    let reference = ObjectReference {
        api_version: Some(kind.api_version.clone()),
        kind: Some(kind.kind.clone()),
        name: Some(name),
        namespace: Some(namespace),
        uid: meta.uid.clone(),
        ..Default::default()
    };
    publish(context, &reference, None, EventType::Warning, Reason::Unreadable.as_str(), &message).await;
    Ok(())
}

/// Publishes events for changed conditions. Because they are derived from a status change, neither a later reconcile
/// nor another operator process repeats them.
async fn transitions(context: &Context, reference: &ObjectReference, before: &Status, after: &Status) {
    for (type_, reason, note) in changes(before, after) {
        publish(context, reference, None, type_, &reason, &note).await;
    }
    for event in [code_event(before, after), restored_code_event(before, after)].into_iter().flatten() {
        record(context, reference, &event).await;
    }
}

/// Returns a warning when a restore has brought other code than the spec names. The activation may take only a moment,
/// so the condition is not enough.
fn restored_code_event(before: &Status, after: &Status) -> Option<Event> {
    let code = after.code.as_ref().filter(|_| before.code.is_none())?;
    let wanted = code.sha256_at_restore.as_ref()?;
    let note = format!(
        "the restored data belongs to code {}, but the spec names code {wanted}, which migrates it, even if it is \
         older, unless spec.restore.keepCode is set",
        code.sha256
    );
    let reason = Reason::RestoredCodeDiffers.to_string();
    Some(Event { type_: EventType::Warning, reason, note: Some(note), action: "Restore".to_owned(), secondary: None })
}

/// Returns an event for a new version of the code, or for a new step towards one.
fn code_event(before: &Status, after: &Status) -> Option<Event> {
    // The recorder merges events with the same reason and action, and keeps the first note. Each action therefore
    // names its version.
    let event =
        |reason, note, action| Event { type_: EventType::Normal, reason, note: Some(note), action, secondary: None };
    if let Some(code) = &after.code
        && before.code != after.code
    {
        let note = format!("code {} is active as version {}", code.sha256, code.version);
        return Some(event(Reason::CodeActivated.to_string(), note, format!("ActivateVersion{}", code.version)));
    }

    let step = after.condition(CODE_ACTIVE).filter(|step| step.status != "True")?;
    let is_step = |condition: &Condition| condition.reason == step.reason;
    let is_new = !before.condition(CODE_ACTIVE).is_some_and(is_step);
    // A problem has its event from the Degraded condition.
    let is_progress = holding(after, PROGRESSING).is_some_and(is_step);
    if !is_new || !is_progress {
        return None;
    }
    let version = after.code.as_ref().map_or(0, |code| code.version);
    Some(event(step.reason.clone(), step.message.clone(), format!("PrepareVersion{}", version.saturating_add(1))))
}

/// Returns the condition of this type if it is true.
fn holding<'a>(status: &'a Status, type_: &str) -> Option<&'a Condition> {
    status.condition(type_).filter(|condition| condition.status == "True")
}

/// Returns the type, the reason and the note of an event for each change of a condition that deserves one.
fn changes(before: &Status, after: &Status) -> Vec<(EventType, String, String)> {
    let mut changes = vec![];
    if let Some(degraded) = holding(after, DEGRADED) {
        let is_known = holding(before, DEGRADED).is_some_and(|known| known.reason == degraded.reason);
        if !is_known {
            changes.push((EventType::Warning, degraded.reason.clone(), degraded.message.clone()));
        }
    }

    // Degraded may have another reason, or may have had this one for another replica.
    if let Some(faulty) = holding(after, REPLICA_FAULTY) {
        let known = holding(before, REPLICA_FAULTY);
        let is_known = known.is_some_and(|known| known.reason == faulty.reason && known.message == faulty.message);
        if !is_known {
            changes.retain(|(_, reason, _)| *reason != faulty.reason);
            changes.push((EventType::Warning, faulty.reason.clone(), faulty.message.clone()));
        }
    }

    if let Some(warning) = after.condition(SECURITY_WARNING)
        && before.condition(SECURITY_WARNING).is_none_or(|known| known.message != warning.message)
    {
        changes.push((EventType::Warning, warning.reason.clone(), warning.message.clone()));
    }
    for type_ in [BACKED_UP, DELIVERING, WEB_CONFIGURED, SPREAD, LEADER_IN_PREFERRED_ZONE] {
        if let Some((reason, message)) = new_problem(type_, before, after) {
            changes.push((EventType::Warning, reason, message));
        }
    }

    // A further repair changes only the message.
    for repair in [Reason::StateRebuilt, Reason::CorruptionRepaired] {
        let is_repair = |condition: &&Condition| condition.reason == repair.as_str();
        let Some(repaired) = after.condition(DEGRADED).filter(is_repair) else { continue };
        let is_known =
            before.condition(DEGRADED).filter(is_repair).is_some_and(|known| known.message == repaired.message);
        if !is_known {
            changes.push((EventType::Warning, repair.to_string(), repaired.message.clone()));
        }
    }

    if let Some(available) = after.condition(AVAILABLE)
        && available.status != "Unknown"
    {
        let was_available = holding(before, AVAILABLE).is_some();
        let is_available = available.status == "True";
        if was_available && !is_available {
            changes.push((EventType::Warning, Reason::Unavailable.to_string(), available.message.clone()));
        } else if !was_available && is_available {
            changes.push((EventType::Normal, Reason::Available.to_string(), available.message.clone()));
        }
    }
    if holding(before, READY).is_none()
        && let Some(ready) = holding(after, READY)
    {
        changes.push((EventType::Normal, Reason::Ready.to_string(), ready.message.clone()));
    }
    changes
}

/// Publishes an event, and also logs it if it is a warning.
async fn publish(
    context: &Context,
    reference: &ObjectReference,
    secondary: Option<ObjectReference>,
    type_: EventType,
    reason: &str,
    note: &str,
) {
    if matches!(type_, EventType::Warning) {
        let name = |name: &Option<String>| name.clone().unwrap_or_default();
        let service = name(&reference.name);
        let namespace = name(&reference.namespace);
        tracing::warn!(service, namespace, reason, detail = note, "service needs attention");
    }
    let event = Event {
        type_,
        reason: reason.to_owned(),
        // The API server limits a note to 1 KiB.
        note: Some(note[..note.floor_char_boundary(1000)].to_owned()),
        // The recorder merges events that differ only in their notes, and keeps the first note.
        action: format!("{reason}-{}", drift::hash(&json!(note))),
        secondary,
    };
    record(context, reference, &event).await;
}

async fn record(context: &Context, reference: &ObjectReference, event: &Event) {
    if let Err(error) = context.recorder.publish(event, reference).await {
        tracing::warn!(%error, reason = event.reason, "failed to publish an event");
    }
}

/// Returns the reason and the message of a warning, if a condition that should hold has a new problem.
fn new_problem(type_: &str, before: &Status, after: &Status) -> Option<(String, String)> {
    let has_remedy = |reason: &str| Reason::named(reason).and_then(Reason::remedy).is_some();
    let problem =
        after.condition(type_).filter(|condition| condition.status == "False" && has_remedy(&condition.reason))?;
    let is_known = before.condition(type_).is_some_and(|known| known.reason == problem.reason);
    (!is_known).then(|| (problem.reason.clone(), problem.message.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};

    fn status(conditions: &[(&str, bool, &str)]) -> Status {
        let condition = |(type_, holds, reason): &(&str, bool, &str)| Condition {
            type_: (*type_).into(),
            status: if *holds { "True" } else { "False" }.into(),
            reason: (*reason).into(),
            message: format!("message for {reason}"),
            last_transition_time: now(),
            observed_generation: None,
        };
        let mut status = Status::default();
        status.conditions = conditions.iter().map(condition).collect();
        status
    }

    fn reasons(before: &[(&str, bool, &str)], after: &[(&str, bool, &str)]) -> Vec<String> {
        changes(&status(before), &status(after)).into_iter().map(|(_, reason, _)| reason).collect()
    }

    #[tokio::test]
    async fn events_are_merged_only_if_their_notes_are_equal() {
        let api = FakeApi::new(|_: &str, _: &str| Reply::Ok(json!({"metadata": {}})));
        let (context, reference) = (api.context(), ObjectReference::default());
        for note in ["block 5", "block 9", "block 9"] {
            publish(&context, &reference, None, EventType::Warning, "StateRebuilt", note).await;
        }
        let sent = api.requests().into_iter().map(|(line, body)| format!("{} {}", &line[..4], body["note"]));
        assert_eq!(sent.collect::<Vec<_>>(), [r#"POST "block 5""#, r#"POST "block 9""#, r#"PATC "block 9""#]);
    }

    #[test]
    fn persistent_refusal_raises_one_event() {
        let refused = [("Degraded", true, "ReplicaLost")];
        assert_eq!(reasons(&[], &refused), ["ReplicaLost"]);
        assert!(reasons(&refused, &refused).is_empty());
        assert_eq!(reasons(&refused, &[("Degraded", true, "ForeignVolume")]), ["ForeignVolume"]);
        assert!(reasons(&refused, &[("Degraded", false, "AsExpected")]).is_empty());
    }

    #[test]
    fn problems_of_zones_raise_one_event_each() {
        let problems = [("Spread", false, "VotersShareZone"), ("LeaderInPreferredZone", false, "NoVoterInZone")];
        assert_eq!(reasons(&[], &problems), ["VotersShareZone", "NoVoterInZone"]);
        assert!(reasons(&problems, &problems).is_empty());
        assert!(reasons(&[], &[("LeaderInPreferredZone", false, "WaitingToMoveLeader")]).is_empty());
    }

    #[test]
    fn evidence_raises_one_event_whatever_else_is_wrong() {
        let faulty = ("ReplicaFaulty", true, "ConflictingVotes");
        let (alone, other) = (("Degraded", true, "ConflictingVotes"), ("Degraded", true, "PodsStuck"));
        assert_eq!(reasons(&[], &[alone, faulty]), ["ConflictingVotes"]);
        assert_eq!(reasons(&[other], &[other, faulty]), ["ConflictingVotes"]);
        assert!(reasons(&[alone, faulty], &[alone, faulty]).is_empty());
    }

    #[test]
    fn rebuilt_state_raises_one_event_even_if_the_fence_was_missed() {
        let rebuilt = [("Degraded", false, "StateRebuilt")];
        assert_eq!(reasons(&[("Degraded", false, "AsExpected")], &rebuilt), ["StateRebuilt"]);
        assert!(reasons(&rebuilt, &rebuilt).is_empty());
    }

    #[test]
    fn each_step_and_each_version_of_the_code_raises_one_event() {
        let action = |before: &Status, after: &Status| code_event(before, after).map(|event| event.action);
        let compiling = status(&[("CodeActive", false, "CompilingCode"), ("Progressing", true, "CompilingCode")]);
        let failed = status(&[("CodeActive", false, "HashMismatch"), ("Progressing", false, "HashMismatch")]);
        let mut active = status(&[("CodeActive", true, "CodeActivated")]);
        active.code.get_or_insert_default().version = 1;
        assert_eq!(action(&failed, &compiling).as_deref(), Some("PrepareVersion1"));
        assert_eq!(action(&compiling, &active).as_deref(), Some("ActivateVersion1"));
        for (before, after) in [(&compiling, &compiling), (&active, &active), (&compiling, &failed)] {
            assert_eq!(action(before, after), None);
        }
    }

    #[test]
    fn restore_of_other_code_raises_one_warning() {
        let mut restored = Status::default();
        restored.code.get_or_insert_default().sha256 = "aa".to_owned();
        assert!(restored_code_event(&Status::default(), &restored).is_none());
        restored.code.get_or_insert_default().sha256_at_restore = Some("bb".to_owned());
        let note = restored_code_event(&Status::default(), &restored).and_then(|event| event.note).unwrap();
        assert!(note.contains("code aa") && note.contains("code bb"), "{note}");
        assert!(restored_code_event(&restored, &restored).is_none());
    }

    #[test]
    fn each_availability_change_raises_an_event() {
        let up = [("Ready", true, "AllReplicasReady"), ("Available", true, "QuorumReady")];
        let down = [("Ready", false, "ReplicasNotReady"), ("Available", false, "NoQuorum")];
        assert_eq!(reasons(&[], &up), ["Available", "Ready"]);
        assert_eq!(reasons(&up, &down), ["Unavailable"]);
        assert!(reasons(&up, &up).is_empty());
    }
}
