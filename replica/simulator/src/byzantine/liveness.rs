//! The checks after the fault phase. The network is stable, but the faulty replicas carry on.

use lockstep_bft::Message;
use lockstep_engine::{Engine, StateDoubt};

use super::*;
use crate::disk::SimDisk;

/// The time within which each phase must end. Timeouts grow with every round that a fault or a faulty proposer spoils.
const PHASE_TIMEOUT: Micros = 60 * SECOND;
/// The microseconds between two checks.
const INTERVAL: Micros = 20_000;
/// The number of election timeouts for which an idle service must decide nothing.
const IDLE_TIMEOUTS: u64 = 4;
/// The number of messages for later heights that a replica keeps for each peer (`replica/bft/src/peers.rs`).
const DEFERRED_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Faults are being injected.
    Chaos,
    /// The admin must reach its goals.
    Administering {
        until: Micros,
    },
    /// Each client must complete a write and a read.
    Probing {
        until: Micros,
    },
    /// All timers must fire, and all correct members must apply the blocks up to `height`, vote and serve.
    Converging {
        until: Micros,
        height: Height,
    },
    /// The faulty replicas have stopped, and the service must stop deciding blocks. It has had `height` since `since`.
    Idling {
        until: Micros,
        height: Height,
        since: Micros,
    },
    Done,
}

impl World {
    /// Ends the fault phase.
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        self.damage_quorum();
        self.trace.line(self.now, format_args!("the faults end"));
        self.phase = Phase::Administering { until: self.now + PHASE_TIMEOUT + self.plan.phase_delay() };
        self.network.cut_until = 0;
        self.plan.very_old = 0;
        for link in [&mut self.plan.peer_links, &mut self.plan.client_links] {
            link.loss = 0;
            link.duplicate = 0;
            link.reorder = 0;
            link.late = 0;
        }
        for host in 0..self.hosts.len() {
            self.hosts[host].jump_ms = 0;
            self.start(host)?;
        }
        self.check_progress()
    }

    pub(super) fn check_progress(&mut self) -> Result<(), Violation> {
        self.after(INTERVAL, Event::CheckProgress);
        let now = self.now;
        let newest = self.checkers.height();
        let clock = self.timers.clock();
        // The bound allows for fast monotonic clocks, for a new leader in every block, and for the blocks before ticks.
        let latest = 2 * now + (60 + 2 * newest.get()) * SECOND;
        require!(clock <= latest, "the service clock follows real time", "it shows {clock} µs at height {newest}");
        match self.phase {
            Phase::Administering { .. } if self.admin.is_done() => {
                self.check_buffers()?;
                self.phase = Phase::Probing { until: now + PHASE_TIMEOUT + self.plan.phase_delay() };
            }
            Phase::Probing { .. } if self.clients.iter().all(SigningClient::is_served) => {
                self.phase = Phase::Converging { until: now + PHASE_TIMEOUT + self.plan.phase_delay(), height: newest };
            }
            Phase::Probing { .. } => self.probe()?,
            Phase::Converging { height, .. } if self.timers.count(false) == 0 && self.have_all_reached(height) => {
                self.check_buffers()?;
                self.phase = if self.plan.byzantine.checks_idle { self.start_idling() } else { Phase::Done };
            }
            Phase::Idling { until, height, .. } if height != newest => {
                self.phase = Phase::Idling { until, height: newest, since: now };
            }
            Phase::Idling { height, since, .. }
                if now - since >= IDLE_TIMEOUTS * self.plan.consensus.election && self.have_all_reached(height) =>
            {
                self.counters.add(Kind::Idle);
                self.phase = Phase::Done;
            }
            _ => {}
        }
        match self.phase {
            Phase::Administering { until } => require!(now <= until, "progress", "the admin is not served"),
            Phase::Probing { until } => require!(now <= until, "progress", "a client is not served"),
            Phase::Converging { until, .. } => require!(now <= until, "progress", "a replica lags, or a timer waits"),
            Phase::Idling { until, .. } => require!(now <= until, "an idle service rests", "it is at height {newest}"),
            Phase::Chaos | Phase::Done => {}
        }
        Ok(())
    }

    fn have_all_reached(&self, height: Height) -> bool {
        let members = self.member_hosts().into_iter().map(|host| &self.hosts[host]);
        let mut correct = members.filter(|host| host.is_correct() && !host.is_gone);
        let has_reached = |engine: &Engine<SimDisk>| {
            let has_state = engine.divergence().is_none_or(|found| found.state == StateDoubt::Over);
            engine.progress().applied >= height && has_state && !engine.is_recovering() && !engine.is_rebuilding()
        };
        correct.all(|host| host.engine().is_some_and(has_reached))
    }

    /// Stops the faulty replicas, because they can always give the others work.
    fn start_idling(&mut self) -> Phase {
        for host in 0..self.hosts.len() {
            if !self.hosts[host].is_correct() {
                self.hosts[host].is_gone = true;
                self.crash(host, false);
            }
        }
        Phase::Idling {
            until: self.now + PHASE_TIMEOUT + self.plan.phase_delay(),
            height: self.checkers.height(),
            since: self.now,
        }
    }

    /// Checks that what each correct replica buffers is explained by the clients' frames and a fixed share per peer.
    fn check_buffers(&self) -> Result<(), Violation> {
        // A frame can be pending, and in the deferred proposals of several rounds.
        let frames = 8 * self.checkers.signed_bytes();
        // A faulty replica can put an old frame into each proposal of a flood.
        let faulty = self.hosts.iter().filter(|host| !host.is_correct()).count();
        let one_from_each =
            self.hosts.len() * (size_of::<Message>() + 16) + faulty * self.checkers.largest_frame_bytes();
        let limit = frames + DEFERRED_MAX * one_from_each;
        for host in self.hosts.iter().filter(|host| host.is_correct()) {
            let status = host.engine().and_then(|engine| engine.status(host.local(self.now)).byzantine);
            let bytes = status.map_or(0, |status| status.buffered_bytes);
            require!(bytes <= limit, "bounded buffers", "{} buffers {bytes} bytes, more than {limit}", host.name);
        }
        Ok(())
    }
}
