//! Links with a delay and a rate. By default a message arrives within its turn.

use std::collections::BTreeMap;

use lockstep_consensus::Moment;
use lockstep_engine::{Event, Lane, Outgoing, PeerMessage};
use lockstep_types::Slot;

use super::{Group, slot};

/// The microseconds of data that a router holds. Even an express message waits behind them.
const ROUTER_QUEUE: u64 = 100_000;

#[derive(Default)]
pub struct Network {
    links: BTreeMap<(Slot, Slot), Link>,
    /// The messages in transit with their senders, by arrival and number.
    in_transit: BTreeMap<(Moment, u64), (Slot, Outgoing)>,
    count: u64,
    /// The bytes of all messages of more than 4 KiB.
    pub bulk_bytes: usize,
    /// A replica whose probes claim the longest delays.
    pub liar: Option<Slot>,
}

#[derive(Default)]
struct Link {
    delay: u64,
    mbit: u64,
    busy_until: Moment,
}

impl Network {
    pub fn send(&mut self, now: Moment, from: Slot, mut outgoing: Outgoing) {
        let (link, size) = (self.links.entry((from, outgoing.to)).or_default(), outgoing.message.size());
        link.busy_until = link.busy_until.max(now).plus((8 * size as u64).checked_div(link.mbit).unwrap_or(0));
        let sent = match outgoing.lane {
            Lane::Ordered => link.busy_until,
            Lane::Express => link.busy_until.min(now.plus(ROUTER_QUEUE)),
        };
        if let PeerMessage::Probe(probe) = &mut outgoing.message
            && self.liar == Some(from)
        {
            (probe.echo, probe.lag) = (Some(Moment::default()), u64::MAX);
        }
        self.count += 1;
        self.bulk_bytes += if size > 4 << 10 { size } else { 0 };
        self.in_transit.insert((sent.plus(link.delay), self.count), (from, outgoing));
    }

    pub fn next_arrival(&mut self, now: Moment) -> Option<(Slot, Outgoing)> {
        Some(self.in_transit.first_entry().filter(|first| first.key().0 <= now)?.remove())
    }
}

impl Group {
    /// Sets the round trip and the rate of all links of these replicas, and opens their express lanes.
    pub fn shape(&mut self, replicas: impl IntoIterator<Item = u32>, round_trip_ms: u64, mbit: u64) {
        let running: Vec<Slot> = self.hosts.iter().filter(|(_, host)| host.up.is_some()).map(|(it, _)| *it).collect();
        for one in replicas.into_iter().map(slot) {
            for (from, to) in running.iter().filter(|it| **it != one).flat_map(|it| [(one, *it), (*it, one)]) {
                let link = self.network.links.entry((from, to)).or_default();
                (link.delay, link.mbit) = (round_trip_ms * 500, mbit);
                self.deliver(from.get(), Event::ExpressOpened(to));
            }
        }
    }
}
