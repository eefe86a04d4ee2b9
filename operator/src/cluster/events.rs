//! Reads the events of an object, within a budget that all services share.
//!
//! The API server has no cache for events. It scans all events of the namespace for each list, so the lists of many
//! stuck services could overload it. Once the budget is spent, a service gets the result of its last list.
//!
//! The budget is a debt of time. Each list adds [`TIME_SHARE`] times its duration, and the debt shrinks with the clock.
//! A list may start while the debt is at most `BURST * TIME_SHARE`, which is 20 s:
//!
//! ```text
//! Time    Debt   Event
//! 0 s     0 s    a list starts, and takes 3 s
//! 3 s     30 s   the list has ended; services get their last results
//! 13 s    20 s   the next list may start
//! ```

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams};

use crate::cluster::context::Context;
use crate::model::validate::Service;

/// On average, the operator waits for lists of events during one part in this many of its time.
const TIME_SHARE: u32 = 10;
/// The time that lists may take in a row before [`TIME_SHARE`] applies.
const BURST: Duration = Duration::from_secs(2);
/// The age at which the result of a list is dropped. The API server keeps an event for as long by default.
const RESULT_LIFETIME: Duration = Duration::from_secs(3600);

/// The budget for lists of events, and their last results.
#[derive(Debug, Default)]
pub struct EventLists(Mutex<Lists>);

#[derive(Debug, Default)]
struct Lists {
    /// The time by which the budget is whole again.
    repaid_at: Option<Instant>,
    /// The time of the last list and its events, oldest first, by the UID of the object.
    results: HashMap<String, (Instant, Vec<Event>)>,
}

impl EventLists {
    fn lock(&self) -> MutexGuard<'_, Lists> {
        self.0.lock().expect("never poisoned")
    }
}

impl Lists {
    fn has_budget(&self, now: Instant) -> bool {
        self.repaid_at.is_none_or(|at| at <= now + BURST * TIME_SHARE)
    }

    fn charge(&mut self, now: Instant, elapsed: Duration) {
        let start = self.repaid_at.map_or(now, |repaid_at| repaid_at.max(now));
        self.repaid_at = Some(start + elapsed * TIME_SHARE);
    }

    fn record(&mut self, uid: &str, mut events: Vec<Event>, now: Instant) {
        events.sort_by_key(last_seen);
        let brief = |Event { type_, reason, message, .. }| Event { type_, reason, message, ..Event::default() };
        self.results.retain(|_, (at, _)| now.duration_since(*at) < RESULT_LIFETIME);
        self.results.insert(uid.to_owned(), (now, events.into_iter().map(brief).collect()));
    }
}

/// Returns true for an event of type Warning.
pub fn is_warning(event: &Event) -> bool {
    event.type_.as_deref() == Some("Warning")
}

/// Returns the message of an object's newest event that `matches`.
pub async fn newest_event(
    context: &Context,
    service: &Service,
    object: &ObjectMeta,
    matches: impl Fn(&Event) -> bool,
) -> Option<String> {
    let events = list_events(context, service, object).await?;
    events.into_iter().rfind(matches)?.message
}

/// Returns an object's events, oldest first. They have only their type, reason and message.
pub async fn list_events(context: &Context, service: &Service, object: &ObjectMeta) -> Option<Vec<Event>> {
    let uid = object.uid.as_ref()?;
    let began = Instant::now();
    if context.event_lists.lock().has_budget(began) {
        let api: Api<Event> = Api::namespaced(context.client.clone(), &service.namespace);
        let listed = api.list(&ListParams::default().fields(&format!("involvedObject.uid={uid}"))).await;
        let mut lists = context.event_lists.lock();
        lists.charge(Instant::now(), began.elapsed());
        match listed {
            Ok(events) => lists.record(uid, events.items, began),
            Err(error) => tracing::debug!(%error, "failed to list events"),
        }
    }
    context.event_lists.lock().results.get(uid).map(|(_, events)| events.clone())
}

/// Returns the time of the last occurrence. The two APIs for events keep it in different fields.
fn last_seen(event: &Event) -> Option<Timestamp> {
    let series = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref());
    let precise = series.or(event.event_time.as_ref()).map(|time| time.0);
    precise.max(event.last_timestamp.as_ref().map(|time| time.0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};
    use crate::model::validate::tests::example;

    #[tokio::test]
    async fn spent_budget_repeats_the_last_result_without_a_request() {
        let event = |message, time| json!({"metadata": {}, "involvedObject": {}, "type": "Warning", "message": message, "lastTimestamp": time});
        let items = [event("new", "2026-01-02T00:00:00Z"), event("old", "2026-01-01T00:00:00Z")];
        let api = FakeApi::new(move |_: &str, _: &str| Reply::Ok(json!({"metadata": {}, "items": items})));
        let (context, service) = (api.context(), example());
        let newest = async |uid: &str| {
            let object = ObjectMeta { uid: Some(uid.to_owned()), ..ObjectMeta::default() };
            newest_event(&context, &service, &object, is_warning).await
        };
        assert_eq!(newest("known").await.as_deref(), Some("new"));

        context.event_lists.lock().charge(Instant::now(), 100 * BURST);
        assert_eq!((newest("known").await.as_deref(), newest("other").await), (Some("new"), None));
        assert_eq!(api.requests().len(), 1);
    }

    #[test]
    fn budget_allows_a_burst_and_then_a_share_of_the_time() {
        let (start, second, mut lists) = (Instant::now(), Duration::from_secs(1), Lists::default());
        lists.charge(start, BURST);
        assert!(lists.has_budget(start));
        lists.charge(start, second);
        assert!(!lists.has_budget(start + 9 * second) && lists.has_budget(start + 10 * second));
    }
}
