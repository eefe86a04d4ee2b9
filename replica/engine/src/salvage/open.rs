//! Opens as much of a damaged log as continues a snapshot.

use std::sync::Arc;

use lockstep_consensus::{Chain, Recovered};
use lockstep_types::{BlockRef, Genesis, ReplicaId};
use lockstep_wal::{Disk, OpenError, is_segment, log_exists, segment_file, truncate_at};

use super::{Caveat, SalvageError};
use crate::log::{Bases, Log, LogError, wal_id};
use crate::snapshot_files::manifest::Manifest;

/// The reason why no part of the log continues the snapshot.
enum Unopened {
    /// The blocks are lost.
    Damaged(SalvageError),
    /// The blocks may be intact, so the directory must not be used without them.
    Fatal(SalvageError),
}

impl From<LogError> for Unopened {
    fn from(error: LogError) -> Self {
        match error {
            LogError::SnapshotNotInLog { .. } => {
                Unopened::Damaged(SalvageError::of("its log does not continue a usable state"))
            }
            error if error.damage().is_some() => Unopened::Damaged(SalvageError::of(error)),
            error => Unopened::Fatal(SalvageError::of(error)),
        }
    }
}

impl From<std::io::Error> for Unopened {
    fn from(error: std::io::Error) -> Self {
        Unopened::Fatal(SalvageError::of(error))
    }
}

/// A snapshot, or `None` for the genesis, and the blocks that continue it.
pub(super) struct Opened<D: Disk> {
    pub start: Option<Manifest>,
    pub log: Option<Log<D>>,
    pub chain: Chain,
}

pub(super) struct Opener<'a, D> {
    pub disk: &'a Arc<D>,
    pub genesis: &'a Genesis,
    pub replica: ReplicaId,
    /// The possible bases of the log, lowest first.
    pub manifests: &'a [Manifest],
}

impl<D: Disk> Opener<'_, D> {
    /// Opens the log on top of the first of the `usable` snapshots, which come newest first.
    pub fn open_best<'a>(
        &self,
        mut usable: impl Iterator<Item = &'a Manifest>,
        caveats: &mut Vec<Caveat>,
    ) -> Result<Opened<D>, SalvageError> {
        let mut open = |start: Option<&Manifest>| {
            let (log, chain) = self.open(start.map_or(BlockRef::GENESIS, |manifest| manifest.block), caveats)?;
            Ok(Opened { start: start.cloned(), log: Some(log), chain })
        };
        let newest = usable.next();
        let (error, newest) = match (open(newest), newest) {
            (Ok(opened), _) => return Ok(opened),
            (Err(Unopened::Fatal(error)), _) => return Err(error),
            (Err(Unopened::Damaged(error)), Some(newest)) => (error, newest),
            (Err(Unopened::Damaged(error)), None) => {
                let is_fenced = caveats.iter().any(|caveat| matches!(caveat, Caveat::Fenced(_)));
                let condition = if is_fenced { "from before its replica was fenced" } else { "that is readable" };
                return Err(SalvageError(format!("{error}, and it has no snapshot {condition}")));
            }
        };
        // The fault may be in the manifest, whose earliest format has no checksum.
        if let Some(opened) = open(usable.next()).ok().filter(|it| it.chain.head().rank() > newest.block.rank()) {
            return Ok(opened);
        }
        caveats.push(Caveat::OnlySnapshot(error));
        let chain = Chain::above(newest.block, newest.log_time, newest.configuration.clone());
        Ok(Opened { start: Some(newest.clone()), log: None, chain })
    }

    /// Returns a log whose chain contains `snapshot`.
    fn open(&self, snapshot: BlockRef, caveats: &mut Vec<Caveat>) -> Result<(Log<D>, Chain), Unopened> {
        let mut truncated_at = None;
        loop {
            let (error, at) = match self.open_as_it_is(snapshot) {
                Err(LogError::Wal(error @ OpenError::Corrupt { segment, offset, .. })) => (error, (segment, offset)),
                opened => return Ok(opened?),
            };
            if truncated_at.is_some_and(|before| at >= before) {
                return Err(LogError::Wal(error).into());
            }
            if let Some(opened) = self.open_above(at.0, snapshot)? {
                return Ok(opened);
            }
            if truncated_at.replace(at).is_none() {
                caveats.push(Caveat::DamagedLog(SalvageError::of(error)));
            }
            let truncated = truncate_at(&**self.disk, &wal_id(self.genesis, self.replica), at.0, at.1);
            truncated.map_err(|failure| LogError::Wal(failure.into()))?;
        }
    }

    fn open_as_it_is(&self, snapshot: BlockRef) -> Result<(Log<D>, Chain), LogError> {
        if !log_exists(&**self.disk, &wal_id(self.genesis, self.replica))? {
            return Err(LogError::Gone { replica: self.replica });
        }
        let above = self.manifests.iter().map(|it| Recovered::above(it.block, it.log_time, it.configuration.clone()));
        let chains = [Recovered::new(self.genesis.configuration())].into_iter().chain(above).collect();
        let bases = Bases { chains, newest: snapshot, executed: None };
        let (disk, options) = (Arc::clone(self.disk), lockstep_wal::Options::default());
        let (log, recovered, _) = Log::open(disk, self.genesis, self.replica, options, bases, None)?;
        Ok((log, recovered.chain().clone()))
    }

    /// Tries the log as if it had been compacted past a damaged segment. That succeeds if the snapshot covers the
    /// damage.
    fn open_above(&self, damaged: u64, snapshot: BlockRef) -> Result<Option<(Log<D>, Chain)>, Unopened> {
        let (last, hidden) = (segment_file(damaged), |file: &str| format!("hidden-{file}"));
        let files: Vec<String> =
            self.disk.list()?.into_iter().filter(|file| is_segment(file) && *file <= last).collect();
        files.iter().try_for_each(|file| self.disk.rename(file, &hidden(file)))?;
        let opened = self.open_as_it_is(snapshot).ok();
        if opened.is_none() {
            files.iter().try_for_each(|file| self.disk.rename(&hidden(file), file))?;
        }
        Ok(opened)
    }
}
