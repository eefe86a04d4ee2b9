//! Passes the records of a log that is being opened to every possible base.

use std::collections::BTreeSet;

use lockstep_types::{Genesis, Height};
use lockstep_wal::{Disk, RecoveredRecord};

use super::base::CandidateChain;
use super::certified::Certified;
use super::{LogError, index};
use crate::damage::Damage;

pub(super) struct Replay<'a, D> {
    pub disk: &'a D,
    pub genesis: &'a Genesis,
    /// See [`Bases::executed`](super::Bases::executed).
    pub executed: Option<Height>,
    pub found: Found,
}

/// What the records so far amount to.
#[derive(Default)]
pub(super) struct Found {
    pub candidates: Vec<CandidateChain>,
    pub certified: Certified,
    pub records: u64,
    /// The first record that could not be decoded.
    pub error: Option<LogError>,
    /// The segments whose indexes have stood in for them.
    pub unread: BTreeSet<u64>,
    pub damaged_indexes: Vec<Damage>,
}

impl<D: Disk> lockstep_wal::Replay for Replay<'_, D> {
    fn record(&mut self, record: RecoveredRecord) {
        let found = &mut self.found;
        found.records += 1;
        if found.error.is_none()
            && let Err(reason) = found.certified.replay(&record, self.genesis, &mut found.candidates)
        {
            found.error = Some(LogError::Record { record: found.records, reason });
        }
    }

    fn skip(&mut self, segment: u64, digest: &[u8; 32]) -> bool {
        let Some(executed) = self.executed else { return false };
        let records = match index::read(self.disk, segment, digest, executed) {
            Ok(Some(records)) => records,
            Ok(None) => return false,
            Err(damage) => {
                self.found.damaged_indexes.push(damage);
                return false;
            }
        };
        for record in records {
            self.record(record);
        }
        self.found.unread.insert(segment);
        true
    }
}
