//! Volume rollback: a replica's disk is restored from an old copy.
//!
//! The replica has lost the votes and acknowledgements that it sent after the copy was taken, so its peers must refuse
//! its messages (counterexample "restored-volume"). It retires and is replaced like a replica whose disk was lost.

use super::*;

/// A copy of a volume.
pub(super) struct VolumeCopy {
    disk: SimDisk,
    taken: Micros,
    /// An upper bound on the progress that the copy contains.
    holds: Watermark,
}

impl World {
    /// Takes a copy of the victim's volume. If a copy exists and all other voters can detect the rollback, restores it.
    pub(super) fn restore(&mut self, victim: usize) -> Result<(), Violation> {
        let voters = self.config().voters().len();
        if self.is_busy() || self.hosts[victim].stage != Stage::Member || voters < 3 || !self.is_voter(victim) {
            return Ok(());
        }
        let host = &self.hosts[victim];
        let State::Up { engine, .. } = &host.state else { return Ok(()) };
        let Some(VolumeCopy { taken, holds, .. }) = &host.copy else {
            let copy = VolumeCopy { disk: host.disk.synced_copy(), taken: self.now, holds: engine.watermark() };
            self.hosts[victim].copy = Some(copy);
            return Ok(());
        };
        // Replicas exchange their watermarks once a second, so the copy must be older than that.
        if self.now < taken + SECOND + 2 * self.plan.second {
            return Ok(());
        }
        let others: Vec<usize> =
            (0..self.hosts.len()).filter(|other| *other != victim && self.is_voter(*other)).collect();
        let (id, holds) = (host.id, *holds);
        for other in &others {
            if !self.remembers_more(*other, id, holds)? {
                return Ok(());
            }
        }
        // A removed member that still believes it votes could form a quorum with the restored copy. That exceeds the
        // fault model, unless that member can detect the rollback too.
        for other in 0..self.hosts.len() {
            if self.hosts[other].stage == Stage::Removed
                && self.believes_it_votes(other)?
                && !self.remembers_more(other, id, holds)?
            {
                return Ok(());
            }
        }
        self.counters.add(Kind::Restored);
        self.trace
            .line(self.now, format_args!("{} is restored from an old copy of its volume, up to {holds}", slot(victim)));
        self.end(victim, true)?;
        let host = &mut self.hosts[victim];
        self.checkers.on_disk_lost(victim, &host.disk, &mut self.counters)?;
        let VolumeCopy { disk, .. } = host.copy.take().expect("the volume was copied");
        host.disk = Arc::new(disk);
        host.rolled_back = Some(others);
        Ok(())
    }

    /// Returns whether `replica`, if restarted from its synced disk, would remember a block of replica `id` that ranks
    /// above `than`. A remembered vote is not enough, because the restored replica can cast the same vote again before
    /// it meets a peer.
    fn remembers_more(&mut self, replica: usize, id: ReplicaId, than: Watermark) -> Result<bool, Violation> {
        Ok(self.engine_from_disk(replica)?.peer_record(id).is_some_and(|known| known.observed.rank > than.rank))
    }

    fn believes_it_votes(&mut self, replica: usize) -> Result<bool, Violation> {
        Ok(self.engine_from_disk(replica)?.membership().newest.voter(slot(replica)).is_some())
    }

    /// Starts a throwaway engine from a copy of the replica's synced disk.
    fn engine_from_disk(&mut self, replica: usize) -> Result<Engine<SimDisk>, Violation> {
        let disk = Arc::new(self.hosts[replica].disk.synced_copy());
        self.start_engine(replica, disk).map_err(|error| refusal(replica, &error))
    }

    /// Returns whether `to` accepts messages from `from`. Performs the handshake if their current processes have not
    /// met.
    pub(super) fn accepts(&mut self, to: usize, from: usize) -> Result<bool, Violation> {
        if self.hosts[to].rolled_back.as_ref().is_some_and(|observers| observers.contains(&from)) {
            return self.detect_rollback(to, from).map(|()| false);
        }
        let (report, id) = (self.hosts[from].boot_report, self.hosts[from].id);
        if self.hosts[to].handshakes.get(&from) == Some(&report.nonce) {
            return Ok(true);
        }
        // An old release knows no level above its own.
        let (now, level) = (self.local(to), self.supported_level(from).min(self.supported_level(to)));
        let State::Up { engine, .. } = &mut self.hosts[to].state else { return Ok(false) };
        match engine.admit_peer(now, id, report) {
            Ok(()) => {
                engine.handle(now, EngineEvent::PeerConnected(slot(from), level));
                if self.plan.has_express_lanes {
                    engine.handle(now, EngineEvent::ExpressOpened(slot(from)));
                }
                // Messages from the process before the rollback may still be in flight. They are valid as long as the
                // restored replica is not up, because it cannot have sent them.
                let runs = matches!(self.hosts[from].state, State::Up { .. });
                let can_detect =
                    self.hosts[from].rolled_back.as_ref().is_some_and(|observers| runs && observers.contains(&to));
                require!(!can_detect, "rollback is detected", "{} accepts messages from {}", slot(to), slot(from));
                self.hosts[to].handshakes.insert(from, report.nonce);
                Ok(true)
            }
            Err(rollback) => {
                self.retire(from, rollback)?;
                Ok(false)
            }
        }
    }

    /// Performs the handshake that precedes a message from `observer` to a rolled-back replica. The observer must
    /// detect the rollback and send nothing.
    fn detect_rollback(&mut self, replica: usize, observer: usize) -> Result<(), Violation> {
        let (report, id, now) = (self.hosts[replica].boot_report, self.hosts[replica].id, self.local(observer));
        let reachable = !self.cut[replica][observer] && self.hosts[observer].paused_until[0] <= self.now;
        let (State::Up { .. }, true) = (&self.hosts[replica].state, reachable) else { return Ok(()) };
        let State::Up { engine, .. } = &mut self.hosts[observer].state else { return Ok(()) };
        match engine.admit_peer(now, id, report) {
            Err(rollback) => self.retire(replica, rollback),
            Ok(()) => Err(Violation {
                property: "rollback is detected",
                detail: format!("{} sends a message to {}", slot(observer), slot(replica)),
            }),
        }
    }

    /// Retires a replica that has learned of its rollback, and schedules its replacement.
    pub(super) fn retire(&mut self, replica: usize, rollback: Rollback) -> Result<(), Violation> {
        require!(
            self.hosts[replica].rolled_back.is_some(),
            "no false rollback detection",
            "{} is refused: {rollback}",
            slot(replica)
        );
        if self.hosts[replica].stage != Stage::Member {
            return Ok(());
        }
        self.counters.add(Kind::Retired);
        self.trace.line(self.now, format_args!("{} retires: {rollback}", slot(replica)));
        self.end(replica, false)?;
        self.hosts[replica].stage = Stage::Lost;
        self.retired.push_back(replica);
        self.replace_retired();
        Ok(())
    }
}
