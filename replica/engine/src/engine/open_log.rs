//! Opens the log at startup, whatever its condition, and fits the snapshots to it.
//!
//! The ordinary way is tried first, because it is the cheapest. If that finds damage, the log is read again for every
//! intact block. The replica then either has its whole chain after all, or starts [log recovery](crate::log::recovery).

use std::collections::BTreeSet;
use std::sync::Arc;

use lockstep_consensus::Recovered;
use lockstep_types::{BlockRef, Genesis, planted};
use lockstep_wal::Disk;

use crate::damage::Damage;
use crate::fence;
use crate::identity::Identity;
use crate::log::recovery::{self, RecoveryTarget};
use crate::log::{DamagedLog, Log, LogError, reservation, wal_id};
use crate::rollback::PeerRecords;
use crate::sealed;
use crate::snapshots::Snapshots;

/// The result of [`LogOpener::open`].
pub(super) struct OpenedLog<D: Disk> {
    pub log: Log<D>,
    pub recovered: Recovered,
    pub peer_records: PeerRecords,
    /// Whether the data directory holds a recovery target, from this start or from an earlier one.
    pub is_recovering: bool,
    pub damage: Vec<Damage>,
}

/// What the start knows before it opens the log.
pub(super) struct LogOpener<'a, D> {
    pub disk: &'a Arc<D>,
    pub identity: &'a Identity,
    pub genesis: &'a Genesis,
    pub options: lockstep_wal::Options,
    pub is_fenced: bool,
    /// The block of the checkpoint that the state may continue from.
    pub checkpoint: Option<BlockRef>,
}

impl<D: Disk> LogOpener<'_, D> {
    pub fn open(&self, snapshots: &mut Snapshots) -> Result<OpenedLog<D>, LogError> {
        let disk = &**self.disk;
        let target = RecoveryTarget::load(disk)?;
        let small_files = self.small_file_damage(target.is_some());
        if target.is_none() {
            RecoveryTarget::clear_quarantine(disk)?;
        }

        // An interrupted truncation may have quarantined the whole log. In any other case a missing log is damage.
        let id = wal_id(self.genesis, self.identity.replica);
        let must_exist = self.identity.has_log && !target.as_ref().is_some_and(RecoveryTarget::is_truncating);
        let mut opened = if must_exist && !lockstep_wal::log_exists(disk, &id)? {
            let error = LogError::Gone { replica: self.identity.replica };
            let damage = error.damage();
            let target = recovery::recover_lost_end(disk, &id, error, target)?;
            let mut opened = self.open_damaged(None, Some(target), snapshots)?;
            if let Some(damage) = damage {
                opened.damage.push(damage);
            }
            opened
        } else if let Some(target) = target {
            target.resume_truncation(disk, &id)?;
            self.open_damaged(None, Some(target), snapshots)?
        } else if snapshots.has_lost_base() {
            self.open_damaged(None, None, snapshots)?
        } else {
            self.open_with_any_base(snapshots)?
        };
        opened.damage.splice(..0, small_files);
        Ok(opened)
    }

    /// Opens the log in the ordinary way, and falls back to [`Self::open_damaged`] if that finds damage.
    fn open_with_any_base(&self, snapshots: &mut Snapshots) -> Result<OpenedLog<D>, LogError> {
        match self.open_intact(snapshots) {
            Err(error) if error.damage().is_some() => self.open_damaged(Some(error), None, snapshots),
            opened => opened,
        }
    }

    /// Opens a log without damage. Sets aside the snapshots that an interrupted installation has left.
    fn open_intact(&self, snapshots: &mut Snapshots) -> Result<OpenedLog<D>, LogError> {
        // Indexes serve only a start that meets no problem, so every repair has seen the whole log.
        let mut checkpoint = self.checkpoint;
        loop {
            let bases = snapshots.log_bases(checkpoint.map(|block| block.height));
            let disk = Arc::clone(self.disk);
            match Log::open(disk, self.genesis, self.identity.replica, self.options, bases) {
                Ok((log, recovered, peer_records)) => {
                    let holds_checkpoint = checkpoint.is_some_and(|block| recovered.chain().holds(block));
                    if holds_checkpoint || log.unread_segments().is_empty() {
                        let damage = log.harmless_damage().collect();
                        return Ok(OpenedLog { log, recovered, peer_records, is_recovering: false, damage });
                    }
                    checkpoint = None;
                }
                Err(LogError::SnapshotNotInLog { .. }) if checkpoint.is_none() => snapshots.set_newest_aside(),
                Err(LogError::SnapshotNotInLog { .. }) => checkpoint = None,
                Err(error) => return Err(error),
            }
        }
    }

    /// Opens a log for all that is intact in it. `error` is the reason why it did not open in the ordinary way, and
    /// `target` that of a recovery in progress.
    fn open_damaged(
        &self,
        error: Option<LogError>,
        mut target: Option<RecoveryTarget>,
        snapshots: &mut Snapshots,
    ) -> Result<OpenedLog<D>, LogError> {
        let disk = &**self.disk;
        let mut damage = Vec::new();
        let log = self.read_corrected(&mut target, &mut damage)?;

        // A replica without peers would wait for a lost block for ever, so it reports the damage and stops instead.
        let is_sole_copy = target.is_none() && !log.has_peers();
        if is_sole_copy && error.is_none() {
            drop(log);
            return self.open_with_any_base(snapshots);
        }

        let may_replace_blocks = |block| {
            is_sole_copy || planted!("unagreed-snapshot-replaces-blocks") || snapshots.may_replace_blocks(disk, block)
        };
        let goal = log.goal(target.as_ref())?;
        let mut bases = snapshots.log_bases(None).chains;
        if snapshots.has_lost_base() {
            // A higher base would hide the blocks that continue the lost one, and a lagging peer may need them.
            bases.retain(|base| base.chain().base() == BlockRef::GENESIS || may_replace_blocks(base.chain().base()));
        }
        let linked = log.link(&bases, goal, may_replace_blocks);

        if log.needs_recovery(&linked) {
            if damage.is_empty()
                && let Some(missing) = error.as_ref().and_then(LogError::damage)
            {
                // Whole segments are missing from the start of the log.
                damage.push(missing);
            }
            if is_sole_copy && let Some(error) = error {
                return Err(error);
            }
            target = Some(log.begin_recovery(&linked, target)?);
        }
        while !linked.holds(snapshots.newest_block()) {
            snapshots.set_newest_aside();
        }
        let (log, recovered, peer_records) = log.finish(linked, snapshots.newest_block(), target.as_ref())?;

        let is_recovering = target.is_some();
        if let Some(target) = target {
            target.finish_truncation(disk)?;
        }
        Ok(OpenedLog { log, recovered, peer_records, is_recovering, damage })
    }

    /// Reads the log, and again after each correction of its latest records. Adds all that was damaged to `damage`.
    fn read_corrected(
        &self,
        target: &mut Option<RecoveryTarget>,
        damage: &mut Vec<Damage>,
    ) -> Result<DamagedLog<D>, LogError> {
        let mut tried = BTreeSet::new();
        loop {
            let log = self.read_to_the_end(target, damage)?;
            let is_reported = |found: &Damage| damage.iter().any(|earlier| earlier.file == found.file);
            let unreported: Vec<Damage> = log.damage().filter(|found| !is_reported(found)).collect();
            damage.extend(unreported);
            // A recovery has settled which records count, and the log may have gone on without the others.
            if target.is_some() || !log.correct_latest_records(&mut tried)? {
                return Ok(log);
            }
        }
    }

    /// Reads the log. If its end is lost, starts a recovery, and truncates the log until it can be read.
    fn read_to_the_end(
        &self,
        target: &mut Option<RecoveryTarget>,
        damage: &mut Vec<Damage>,
    ) -> Result<DamagedLog<D>, LogError> {
        let replica = self.identity.replica;
        loop {
            let error = match DamagedLog::open(Arc::clone(self.disk), self.genesis, replica, self.options) {
                Ok(log) => return Ok(log),
                Err(error) => error,
            };
            if let Some(found) = error.damage() {
                damage.push(found);
            }
            let id = wal_id(self.genesis, replica);
            *target = Some(recovery::recover_lost_end(&**self.disk, &id, error, target.take())?);
        }
    }

    /// Returns the damage to the small files that are stored twice. This must run before startup rewrites any of them.
    fn small_file_damage(&self, is_recovering: bool) -> Vec<Damage> {
        let disk = &**self.disk;
        let mut damage = self.identity.damage.clone();
        if self.identity.has_log {
            damage.extend(sealed::damage(disk, reservation::FILE));
        }
        if self.is_fenced {
            damage.extend(sealed::damage_of_transient(disk, fence::FILE));
        }
        if is_recovering {
            damage.extend(sealed::damage_of_transient(disk, recovery::FILE));
        }
        damage
    }
}
