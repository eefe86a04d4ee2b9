//! The safety check before `why` advises deleting a replica's data.
//!
//! A replica may be replaced only while a quorum of the other voters is ready and keeps its data. Otherwise the
//! deletion could lose committed writes.

use std::collections::{BTreeMap, BTreeSet};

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
        let Some(membership) = view::membership(rows) else {
            return Redundancy { quorum: None, intact: BTreeSet::new() };
        };
        let configuration = &membership.configuration;

        // Count each replica once, even if it responds at several addresses.
        let mut intact = BTreeMap::new();
        for row in rows {
            let Some(status) = row.status() else { continue };
            let name = context.name(row);
            let is_voter = configuration.slot_of(status.replica).is_some_and(|slot| view::is_voter(membership, slot));
            let keeps_volume = lost.is_some_and(|lost| !lost.contains(&name));
            if is_voter && status.is_ready() && status.retired.is_none() && keeps_volume {
                intact.insert(status.replica, name);
            }
        }
        Redundancy { quorum: Some(configuration.quorum()), intact: intact.into_values().collect() }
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
