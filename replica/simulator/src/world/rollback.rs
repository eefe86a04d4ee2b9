//! Volume rollback: a replica's disk is restored from an old copy, or its files move to another disk.
//!
//! A restored replica has lost the votes and acknowledgements that it sent after the copy was taken
//! (counterexample "restored-volume").
//!
//! - The restore of a *device* keeps the ids of the files. It is within the fault model only if all peers can detect
//!   it. They must then refuse the replica, which retires and is replaced like one whose disk was lost.
//! - The restore of the *files* may happen whatever the peers remember. The replica must retire, or stay out of all
//!   quorums until it has the committed blocks again.
//! - A *move* copies the current files of some or all replicas. None may retire.
//!
//! No run loses an acknowledged block, and a run without a restore must not report one as lost.

use lockstep_engine::rollback::origin;

use super::*;

/// The percentage of these faults that move files.
const MOVE_PERCENT: u64 = 15;
/// The percentage of restores that copy files.
const FILES_PERCENT: u64 = 50;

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
        if self.may_copy_files() && self.random.percent(MOVE_PERCENT) {
            return self.move_files(victim);
        }
        if self.may_copy_files() && self.hosts[victim].copy.is_some() && self.random.percent(FILES_PERCENT) {
            return self.restore_files(victim);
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
        let id = host.id;
        let holds = *holds;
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
        host.was_restored = true;
        Ok(())
    }

    /// Returns whether a replica can be expected to notice a copy of its files.
    fn may_copy_files(&self) -> bool {
        // A replica that cannot read or write the file `origin` takes its directory for the original.
        self.plan.faults.disk_errors.is_none() && self.plan.faults.misread.is_none()
    }

    /// Moves the files of the victim, and of any number of other members, to new disks.
    fn move_files(&mut self, victim: usize) -> Result<(), Violation> {
        let percent = self.random.pick(&[0, 50, 100]);
        for replica in 0..self.hosts.len() {
            let is_chosen = replica == victim || self.random.percent(percent);
            if !is_chosen || !self.is_member(replica) || !matches!(self.hosts[replica].state, State::Up { .. }) {
                continue;
            }
            self.counters.add(Kind::FilesMoved);
            self.trace.line(self.now, format_args!("the files of {} move to another disk", slot(replica)));
            self.end(replica, true)?;
            let host = &mut self.hosts[replica];
            host.disk = Arc::new(host.disk.copy_of_files());
            host.rolled_back = Some(Vec::new());
            host.runs_on_copy = true;
        }
        Ok(())
    }

    /// Restores the victim's files from its copy.
    fn restore_files(&mut self, victim: usize) -> Result<(), Violation> {
        // A real connection delivers no message of an earlier process after the next one has connected. The copy may
        // also hold a state that has since been repaired.
        if self.plan.very_old > 0 || self.checkers.was_tainted(victim) {
            return Ok(());
        }
        self.counters.add(Kind::FilesRestored);
        self.trace.line(self.now, format_args!("the files of {} are restored from an old copy", slot(victim)));
        self.end(victim, true)?;
        for other in 0..self.hosts.len() {
            let broken = StreamBreak { at: self.now + 1, until: self.now + 1 };
            self.streams[victim][other] = broken;
            self.streams[other][victim] = broken;
        }
        let host = &mut self.hosts[victim];
        self.checkers.on_disk_lost(victim, &host.disk, &mut self.counters)?;
        let VolumeCopy { disk, .. } = host.copy.take().expect("the volume was copied");
        host.disk = Arc::new(disk.copy_of_files());
        host.rolled_back = Some(Vec::new());
        host.runs_on_copy = true;
        host.was_restored = true;
        host.committed_at_restore = self.checkers.last_applied();
        Ok(())
    }

    /// Checks what a replica reports about copies and lost blocks after a step.
    pub(super) fn check_rollback_status(&mut self, replica: usize) -> Result<(), Violation> {
        let host = &self.hosts[replica];
        let State::Up { engine, .. } = &host.state else { return Ok(()) };
        let me = slot(replica);
        let status = engine.rollback_status();
        let is_any_restored = || self.hosts.iter().any(|host| host.was_restored);
        require!(
            !status.has_forked && (status.lost_block_files.is_empty() || is_any_restored()),
            "only lost writes are reported as lost",
            "{me} reports {status:?}"
        );
        require!(
            status.copy_awaits.is_none() || host.runs_on_copy,
            "no false rollback detection",
            "{me} takes its own directory for a copy"
        );
        if !host.runs_on_copy || status.copy_awaits.is_some() {
            return Ok(());
        }
        // The replica counts toward quorums again. It is healthy once a restart would not change that.
        let disk = host.disk.synced_copy();
        let is_recorded = origin::is_copy(&disk) == Ok(false);
        let committed = self.hosts[replica].committed_at_restore.take();
        self.checkers.on_copy_trusted(replica, committed, disk, &mut self.counters)?;
        if is_recorded {
            self.trace.line(self.now, format_args!("{me} trusts its copied files"));
            self.counters.add(Kind::CopyTrusted);
            self.hosts[replica].runs_on_copy = false;
            self.hosts[replica].rolled_back = None;
        }
        Ok(())
    }

    /// Returns whether `replica`, if restarted from its synced disk, would remember a block of replica `id` that ranks
    /// above `than`. A remembered vote is not enough, because the restored replica can cast the same vote again before
    /// it meets a peer.
    fn remembers_more(&mut self, replica: usize, id: ReplicaId, than: Watermark) -> Result<bool, Violation> {
        let engine = self.engine_from_disk(replica)?;
        let Some(known) = engine.peer_record(id) else { return Ok(false) };
        Ok(known.observed.rank > than.rank)
    }

    fn believes_it_votes(&mut self, replica: usize) -> Result<bool, Violation> {
        let membership = self.engine_from_disk(replica)?.membership();
        Ok(membership.newest.voter(slot(replica)).is_some())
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
            self.detect_rollback(to, from)?;
            return Ok(false);
        }
        let report = self.hosts[from].boot_report;
        let id = self.hosts[from].id;
        if self.hosts[to].handshakes.get(&from) == Some(&report.nonce) {
            return Ok(true);
        }
        let now = self.local(to);
        // An old release knows no level above its own.
        let level = self.supported_level(from).min(self.supported_level(to));
        let State::Up { engine, .. } = &mut self.hosts[to].state else { return Ok(false) };
        match engine.admit_peer(now, id, report) {
            Ok(()) => {
                engine.handle(now, EngineEvent::PeerConnected(slot(from), level.into()));
                if self.plan.has_express_lanes {
                    engine.handle(now, EngineEvent::ExpressOpened(slot(from)));
                }
                // Messages from the process before the rollback may still be in flight. They are valid as long as the
                // restored replica is not up, because it cannot have sent them.
                let runs = matches!(self.hosts[from].state, State::Up { .. });
                let is_observer =
                    self.hosts[from].rolled_back.as_ref().is_some_and(|observers| observers.contains(&to));
                let can_detect = runs && is_observer;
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
        let report = self.hosts[replica].boot_report;
        let id = self.hosts[replica].id;
        let now = self.local(observer);
        let reachable = !self.cut[replica][observer] && self.hosts[observer].paused_until[0] <= self.now;
        let runs = matches!(self.hosts[replica].state, State::Up { .. });
        if !runs || !reachable {
            return Ok(());
        }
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
            self.hosts[replica].was_restored,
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
