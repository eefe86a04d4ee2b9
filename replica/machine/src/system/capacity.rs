//! The automatic quota of the Byzantine model, which follows from capacities that the members sign themselves.
//!
//! The quota is the (f+1)-th smallest capacity of the voters. Faulty voters can therefore move it only between the
//! values of correct ones. A smaller voter that runs out of space is one of the faults that the service tolerates.

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Capacity, Change, Configuration, ReplicaId};

use super::{System, key, split_number};

pub(super) const MEMBERS: u8 = b'm';
pub(super) const REPORTS: u8 = b'r';

impl System {
    /// Returns the current members. The state has them only once they differ from the `first` ones.
    pub fn members(&self, first: &Configuration) -> Configuration {
        let changed = self.store.get(&[MEMBERS]).and_then(|value| Configuration::decode(value.to_bytes()).ok());
        changed.unwrap_or_else(|| first.clone())
    }

    /// Returns a member's last report and its sequence number.
    pub fn capacity_report(&self, replica: ReplicaId) -> Option<(u64, Capacity)> {
        decode_report(&self.store.get(&key(REPORTS, &[replica.as_bytes()]))?)
    }

    /// Stores a member's report, unless it has a later one. Returns false if the replica is not a member.
    pub fn report_capacity(
        &mut self,
        first: &Configuration,
        replica: ReplicaId,
        sequence: u64,
        report: Capacity,
    ) -> bool {
        let members = self.members(first);
        if members.slot_of(replica).is_none() {
            return false;
        }
        let is_newer = self.capacity_report(replica).is_none_or(|(last, _)| sequence > last);
        if is_newer {
            let mut value = Writer::default();
            value.raw(&sequence.to_be_bytes());
            report.write(&mut value);
            self.store.put(&key(REPORTS, &[replica.as_bytes()]), &value.finish());
            self.update_capacity(&members);
        }
        true
    }

    /// Follows a membership change that consensus has made.
    pub fn change_members(&mut self, first: &Configuration, change: &Change) {
        let Ok(members) = self.members(first).apply(change) else { return };
        if let Change::Remove { slot } = change {
            self.store.delete(&key(REPORTS, &[members.removed()[slot].as_bytes()]));
        }
        self.store.put(&[MEMBERS], &members.encode());
        self.update_capacity(&members);
    }

    /// Derives the service's capacity from the voters' reports, once 2f+1 of them have one.
    fn update_capacity(&mut self, members: &Configuration) {
        let reports = members.voters().values().filter_map(|voter| self.capacity_report(*voter));
        let reports: Vec<Capacity> = reports.map(|(_, capacity)| capacity).collect();
        let faulty_max = members.liars_max();
        if reports.len() <= 2 * faulty_max {
            return;
        }

        // Returns the (f+1)-th smallest value of a field.
        let select = |field: fn(&Capacity) -> u64| {
            let mut values: Vec<u64> = reports.iter().map(field).collect();
            let (_, selected, _) = values.select_nth_unstable(faulty_max);
            *selected
        };
        let low_disks = reports.iter().filter(|report| report.disk_low).count();
        self.registers.quota.capacity = Some(Capacity {
            state_bytes: select(|report| report.state_bytes),
            floor_bytes: 0,
            table_bytes: select(|report| report.table_bytes),
            disk_low: low_disks > faulty_max,
        });
    }
}

fn decode_report(value: &[u8]) -> Option<(u64, Capacity)> {
    let (sequence, capacity) = split_number(value)?;
    Some((sequence, Capacity::read(&mut Reader::new(capacity)).ok()?))
}

pub(super) fn check_members(rest: &[u8], value: &bytes::Bytes) -> Result<(), &'static str> {
    if rest.is_empty() && Configuration::decode(value.clone()).is_ok() { Ok(()) } else { Err("malformed members") }
}

pub(super) fn check_report(replica: &[u8], value: &[u8]) -> Result<(), &'static str> {
    if replica.len() == 16 && decode_report(value).is_some() { Ok(()) } else { Err("malformed capacity report") }
}
