//! The safety check before `why` advises deleting a replica's data.
//!
//! A replica may be replaced only while a quorum of the other voters is ready and keeps its data. Otherwise the
//! deletion could lose committed writes.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_client::ReplicaStatus;

use super::context::Context;
use crate::view::{self, Row};

/// The voters that are known to hold the service's data.
#[derive(Clone, Debug)]
pub struct Redundancy {
    /// The quorum size. `None` if no replica reported the membership.
    quorum: Option<usize>,
    /// The display names of the voters that are reachable, ready, not retired, and not losing their volumes.
    intact: BTreeSet<String>,
}

impl Redundancy {
    /// Determines the intact voters. `lost` names the replicas that are losing their volumes. If `rows` or `lost` is
    /// unknown, no voter counts as intact.
    pub fn of(rows: Option<&[Row]>, lost: Option<&[String]>, context: &Context) -> Self {
        let rows = rows.unwrap_or_default();
        let newest = view::membership(rows).map(|membership| &membership.configuration);
        let votes = |status: &ReplicaStatus| {
            newest.is_some_and(|members| {
                members.slot_of(status.replica).is_some_and(|slot| members.voter(slot).is_some())
            })
        };
        let keeps_volume = |name: &String| lost.is_some_and(|lost| !lost.contains(name));
        // Count each replica once, even if it responds at several addresses.
        let intact: BTreeMap<_, String> = rows
            .iter()
            .filter_map(|row| Some((row, row.status()?)))
            .filter(|(_, status)| votes(status) && status.is_ready() && status.retired.is_none())
            .map(|(row, status)| (status.replica, context.name(row)))
            .filter(|(_, name)| keeps_volume(name))
            .collect();
        Redundancy { quorum: newest.map(|members| members.quorum()), intact: intact.into_values().collect() }
    }

    /// Returns a warning if the data of `name` must not be deleted, or `None` if that is safe.
    pub fn deletion_warning(&self, name: &str) -> Option<String> {
        let others = self.intact.iter().filter(|other| *other != name).count();
        match self.quorum {
            Some(quorum) if others >= quorum => None,
            Some(quorum) => Some(format!(
                "do not delete anything: {quorum} other voters must be ready with their data intact, but only {others} \
                 could be confirmed; restore the volumes and replicas first"
            )),
            None => Some(
                "do not delete anything: no replica can confirm that other copies of the data exist; restore the \
                 volumes and replicas first"
                    .to_owned(),
            ),
        }
    }
}
