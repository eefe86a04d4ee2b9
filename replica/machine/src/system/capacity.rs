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
        let changed = self.store.get(&[MEMBERS]).and_then(|it| Configuration::decode(it.to_bytes()).ok());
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
        let is_member = members.slot_of(replica).is_some();
        if is_member && self.capacity_report(replica).is_none_or(|(last, _)| sequence > last) {
            let mut value = Writer::default();
            report.write(value.raw(&sequence.to_be_bytes()));
            self.store.put(&key(REPORTS, &[replica.as_bytes()]), &value.finish());
            self.update_capacity(&members);
        }
        is_member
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

    fn update_capacity(&mut self, members: &Configuration) {
        let reports: Vec<Capacity> =
            members.voters().values().filter_map(|id| Some(self.capacity_report(*id)?.1)).collect();
        let liars = members.liars_max();
        if reports.len() <= 2 * liars {
            return;
        }
        let select =
            |field: fn(&Capacity) -> u64| *reports.iter().map(field).collect::<Vec<_>>().select_nth_unstable(liars).1;
        self.registers.quota.capacity = Some(Capacity {
            state_bytes: select(|report| report.state_bytes),
            floor_bytes: 0,
            table_bytes: select(|report| report.table_bytes),
            disk_low: reports.iter().filter(|report| report.disk_low).count() > liars,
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
