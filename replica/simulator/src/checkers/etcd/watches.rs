//! Checks of the responses that a watch receives.
//!
//! A watch is the request with which its client would resume it, so it needs the events from `start_revision` on.

use lockstep_etcd::pb;
use lockstep_etcd::pb::event::EventType;
use lockstep_etcd::pb::watch_create_request::FilterType;

use super::EtcdChecker;
use super::model::in_range;
use crate::checkers::{Violation, require};

const EVENTS: &str = "watches have no gap or duplicate";
const PROGRESS: &str = "progress never runs ahead";

impl EtcdChecker {
    /// Checks a response with events or a progress notification. Returns the revision at which the watch resumes.
    ///
    /// # Errors
    /// The response does not hold exactly the watch's events up to the revision of its header.
    pub fn check_events(&self, watch: &pb::WatchCreateRequest, response: &pb::WatchResponse) -> Result<i64, Violation> {
        let from = watch.start_revision;
        let through = response.header.map_or(0, |header| header.revision);
        let newest = self.model.revision();
        require!(through <= newest, PROGRESS, "a header has revision {through}, but the newest is {newest}");
        require!(through + 1 >= from, EVENTS, "a header moves a watch back from revision {from} to {through}");
        let mut expected = self.events(watch, through);
        for event in &response.events {
            let next = expected.next();
            require!(
                next.is_some_and(|next| self.is_delivered_as(watch, next, event)),
                EVENTS,
                "a watch from revision {from} receives {event:?} in place of {next:?}"
            );
        }
        let last = response.events.last().map(revision);
        if let Some(missing) = expected.next() {
            let property = if last == Some(revision(missing)) { "a revision is never split" } else { PROGRESS };
            return Err(Violation {
                property,
                detail: format!("a response up to revision {through} lacks {missing:?}"),
            });
        }
        Ok(last.unwrap_or(through) + 1)
    }

    /// Checks the cancellation of a watch.
    ///
    /// # Errors
    /// No compaction has removed a revision that the watch needs.
    pub fn check_cancellation(&self, watch: &pb::WatchCreateRequest, compact_revision: i64) -> Result<(), Violation> {
        let from = watch.start_revision;
        let oldest = self.model.oldest;
        require!(
            from < compact_revision && compact_revision <= oldest,
            "only compaction cancels a watch",
            "a watch from revision {from} is cancelled at revision {compact_revision}, but history starts at {oldest}"
        );
        Ok(())
    }

    /// Returns whether a watch has received all of its events.
    pub(crate) fn is_current(&self, watch: &pb::WatchCreateRequest) -> bool {
        self.events(watch, self.model.revision()).next().is_none()
    }

    /// Iterates over the events that a watch still needs, up to a revision.
    fn events(&self, watch: &pb::WatchCreateRequest, through: i64) -> impl Iterator<Item = &pb::Event> {
        let revisions = self.model.history.iter().take(through as usize + 1).skip(watch.start_revision as usize);
        revisions.flatten().filter(|event| {
            let filter = if event.r#type() == EventType::Put { FilterType::Noput } else { FilterType::Nodelete };
            let is_in_range = event.kv.as_ref().is_some_and(|kv| in_range(&watch.key, &watch.range_end, &kv.key));
            is_in_range && !watch.filters.contains(&filter.into())
        })
    }

    /// The events of a compaction's own revision may lack their previous values.
    fn is_delivered_as(&self, watch: &pb::WatchCreateRequest, expected: &pb::Event, event: &pb::Event) -> bool {
        if event.r#type != expected.r#type || event.kv != expected.kv {
            return false;
        }
        if !watch.prev_kv {
            return event.prev_kv.is_none();
        }
        let may_lack_previous = self.model.compactions.contains(&revision(expected));
        event.prev_kv == expected.prev_kv || (may_lack_previous && event.prev_kv.is_none())
    }
}

fn revision(event: &pb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
