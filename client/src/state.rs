//! An admin's access to what a user's state machine has stored (`docs/guides/debugging.md`).

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::codec::Reader;
use lockstep_types::control::{Control, Inquiry};
pub use lockstep_types::inspect::{
    Entry, Guard, Index, IndexState, Listing, Range, Schedule, SearchPage, Selection, Timer,
};
use lockstep_types::inspect::{Inspection, Repair};
use lockstep_types::retention::RetentionPeriods;
use lockstep_types::{DecodeError, Failure};

use crate::machine::control;
use crate::{Client, ClientError, MachineError};

/// The calls that read and repair a machine's keys, indexes, timers and schedules, obtained from
/// [`Machine::state`](crate::Machine::state).
///
/// Every call needs an admin, and fails with a [`MachineError`]. Reads are linearizable. A repair goes through the log
/// with its caller, takes effect at most once, and raises the service to feature level 5, or to 6 for schedules.
#[derive(Clone)]
pub struct State {
    client: Client,
    token: Option<Arc<str>>,
}

/// The result of a guarded write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Written {
    /// The key was set or deleted.
    Done,
    /// The key to delete did not exist.
    Missing,
    /// The guard did not hold, so nothing has changed.
    Refused,
}

impl State {
    pub(crate) fn new(client: Client) -> Self {
        State { client, token: None }
    }

    /// Sets the token that a client without a certificate or a signing key needs.
    #[must_use]
    pub fn with_admin_token(self, token: &str) -> Self {
        State { token: Some(token.trim().into()), ..self }
    }

    /// Sets how long idempotency keys and events are kept. It raises the feature level to 6, and works for the built-in
    /// machines too.
    pub async fn set_retention(&self, periods: RetentionPeriods) -> Result<(), MachineError> {
        control::change(&self.client, self.token.as_deref(), &Control::SetRetention(periods)).await.map(drop)
    }

    /// Returns the value of a key.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, MachineError> {
        let key = key.into();
        // The scan returns the next key if this one does not exist.
        let mut page = self.scan(Range::new(key.clone(), 1), u32::MAX).await?;
        let first = page.items.pop();
        Ok(first.filter(|entry| entry.key == key).map(|entry| entry.value))
    }

    /// Returns a page of keys in order, each with at most `value_bytes` of its value.
    pub async fn scan(&self, range: Range, value_bytes: u32) -> Result<Listing<Entry>, MachineError> {
        self.inspect(Inspection::Entries(range, value_bytes), |reader| Listing::read(reader, Entry::read)).await
    }

    /// Returns all indexes, in the order of their names.
    pub async fn indexes(&self) -> Result<Vec<Index>, MachineError> {
        Ok(self.inspect(Inspection::Indexes, |reader| Listing::read(reader, Index::read)).await?.items)
    }

    /// Returns a page of the records in an index, each with at most `value_bytes` of its value. `search` is a JSON
    /// object with any of `equal`, `gt`, `gte`, `lt`, `lte`, `prefix`, `reverse`, `limit` and `cursor`.
    ///
    /// The service rejects a malformed search, and an index that is unknown or not ready.
    pub async fn search(
        &self,
        index: &str,
        search: impl Into<Bytes>,
        value_bytes: u32,
    ) -> Result<SearchPage, MachineError> {
        self.inspect(
            Inspection::Search { index: index.to_owned(), search: search.into(), value_bytes },
            SearchPage::read,
        )
        .await
    }

    /// Sets a key, or deletes it if there is no value.
    pub async fn write(&self, key: Bytes, value: Option<Bytes>, guard: Guard) -> Result<Written, MachineError> {
        match self.repair(Repair::Write(key, guard, value)).await {
            Ok(0) => Ok(Written::Missing),
            Ok(_) => Ok(Written::Done),
            Err(MachineError::Failed(failure)) if failure == Failure::rejected(Guard::FAILED) => Ok(Written::Refused),
            Err(error) => Err(error),
        }
    }

    /// Returns a page of timers, in the order of their names.
    pub async fn timers(&self, range: Range, selection: Selection) -> Result<Listing<Timer>, MachineError> {
        self.inspect(Inspection::Timers(range, selection), |reader| Listing::read(reader, Timer::read)).await
    }

    /// Cancels the selected ones of up to a page of the machine's timers, and returns their number.
    pub async fn cancel_timers(&self, names: Vec<Bytes>, selection: Selection) -> Result<u64, MachineError> {
        self.repair(Repair::CancelTimers(names, selection)).await
    }

    /// Fires the failing ones of up to a page of timers now, and returns their number.
    pub async fn retry_timers(&self, names: Vec<Bytes>) -> Result<u64, MachineError> {
        self.repair(Repair::RetryTimers(names)).await
    }

    /// Returns a page of schedules, in the order of their names.
    pub async fn schedules(&self, range: Range) -> Result<Listing<Schedule>, MachineError> {
        self.inspect(Inspection::Schedules(range), |reader| Listing::read(reader, Schedule::read)).await
    }

    /// Cancels up to a page of schedules, and returns the number of those that were set.
    pub async fn cancel_schedules(&self, names: Vec<Bytes>) -> Result<u64, MachineError> {
        self.repair(Repair::CancelSchedules(names)).await
    }

    async fn repair(&self, repair: Repair) -> Result<u64, MachineError> {
        control::repair(&self.client, self.token.as_deref(), repair).await
    }

    async fn inspect<T>(
        &self,
        inspection: Inspection,
        read: fn(&mut Reader) -> Result<T, DecodeError>,
    ) -> Result<T, MachineError> {
        let reply = control::inquire(&self.client, self.token.as_deref(), &Inquiry::Inspect(inspection)).await?;
        Reader::decode(reply, read).map_err(|error| ClientError::Reply { reason: error.to_string() }.into())
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("client", &self.client).finish_non_exhaustive()
    }
}
