//! Archives the committed blocks of a service continuously.
//!
//! The archiver reads the log every second, because a busy service soon compacts it, and writes a segment in every
//! interval. Before that it asks a quorum for their heads. Once it has the blocks up to those, the archive is complete
//! up to the time of the question, and the segment's name says so.
//!
//! All its state is in the store. It starts from the end of the archive, or from a later backup if the replicas have
//! compacted the next block. If there is no such backup, it takes one. Segments are immutable and may overlap, so two
//! archivers need no coordination. If the store loses what leads to its last segment, it starts again in the same way.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use lockstep_types::{Block, Digest, FaultModel, Genesis, Height, LogTime, ServiceId, block};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::base::BaseWatch;
use crate::chain::Keeper;
use crate::create::create_observed;
use crate::format::{self, ARCHIVE};
use crate::head::Head;
use crate::record::ARCHIVER_PREFIX;
use crate::segment::{Segment, SegmentName};
use crate::tail::{Next, Position, Tail};
use crate::{Backup, BackupError, Catalog, Name, Progress, Range, Service, Store};

/// The size at which a segment is written before its interval has ended.
pub(crate) const SEGMENT_BYTES: usize = 8 << 20;
/// The longest time between two reads of the log.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after a read for which the replicas keep the blocks that the archive lacks.
const HOLD_TIME: Duration = Duration::from_secs(30);
/// The pause after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The time for which a stopping archiver reads the last blocks. One silent replica can delay a survey by 9 s, and a pod
/// has 30 s to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// A step of an archiver that its user should know about.
#[derive(Debug)]
#[non_exhaustive]
pub enum ArchiveEvent<'a> {
    /// The archiver reads the blocks above this height.
    Started(Height),
    /// The replicas have compacted the block above this height, so the archive has a gap.
    Gap(Height),
    /// No backup leads to the archived block at this height any more.
    BaseLost(Height),
    /// The replicas have compacted the block above this height, so the certified chain has a gap.
    ChainGap(Height),
    /// The archiver has taken a backup to continue from.
    BackedUp(&'a Backup),
    /// The archive reaches this height and time.
    Archived(Height, LogTime),
    /// An operation failed and will be repeated.
    Retrying(&'a BackupError),
}

/// The settings of an archiver.
#[derive(Clone, Copy, Debug)]
pub struct ArchiveOptions {
    /// The time between two uploads.
    pub interval: Duration,
    /// Also keep the certified chain of a Byzantine service.
    pub chain: bool,
    /// Start that chain even if the replicas no longer have its first block.
    pub allow_incomplete: bool,
}

/// The result of an archiver that was stopped.
#[derive(Debug)]
#[non_exhaustive]
pub struct Archived {
    /// The id of the service.
    pub service: ServiceId,
    /// The height and the time that this process reached.
    pub reached: Option<(Height, LogTime)>,
    /// The first loss during the run.
    pub missing: Option<String>,
}

/// Archives the blocks of a service until `stop` completes.
///
/// # Errors
/// The service or the store is unavailable at the start, or fails later in a way that a retry cannot cure.
pub async fn archive(
    store: &Store,
    service: &impl Service,
    options: ArchiveOptions,
    observe: &dyn Fn(ArchiveEvent<'_>),
    stop: impl Future<Output = ()>,
) -> Result<Archived, BackupError> {
    let survey = service.survey().await?;
    if options.chain && !survey.is_byzantine() {
        return Err(BackupError::Settings("only a Byzantine service has a certified chain".to_owned()));
    }
    let genesis = survey.genesis.clone();
    let head = survey.committed_max().unwrap_or_default();
    // A store that is unavailable at the start is an error at once. Only later failures are retried.
    store.folder(genesis.service, format::BACKUPS).list().await?;

    let run = Run { store, service, genesis, options, observe, missing: OnceCell::new() };
    let keeper = options.chain.then(|| Keeper::new(&run));
    let archiver = Archiver { run: &run, keeper, is_continuing: false.into(), is_backing_up: false.into() };
    // Without a keeper, this yields `None` at once, which disables its branch below.
    let keep_chain = async {
        let keeper = archiver.keeper.as_ref()?;
        Some(keeper.keep(survey).await)
    };
    let reached = tokio::select! {
        Some(error) = keep_chain => return Err(error),
        reached = archiver.archive_until(head, stop) => reached?,
    };
    Ok(Archived { service: run.genesis.service, reached, missing: run.missing.get().cloned() })
}

/// What the writers of the archive and of the chain share.
pub(crate) struct Run<'a, S> {
    pub store: &'a Store,
    pub service: &'a S,
    pub genesis: Genesis,
    pub options: ArchiveOptions,
    pub observe: &'a dyn Fn(ArchiveEvent<'_>),
    missing: OnceCell<String>,
}

impl<S> Run<'_, S> {
    /// Returns the number under which the replicas hold blocks for a folder. All archivers of a store share it.
    pub fn reader(&self, folder: &str) -> u64 {
        let location = self.store.folder(self.genesis.service, folder).locate("");
        let digest = Digest::of(location.as_bytes());
        u64::from_le_bytes(std::array::from_fn(|index| digest.as_bytes()[index]))
    }

    /// Notes a loss for the result. The archiver carries on, because stopping would lose more.
    pub fn note_loss(&self, what: String) {
        self.missing.get_or_init(|| what);
    }

    /// Waits before a retry, or returns an error that a retry cannot cure.
    pub async fn pause_after(&self, error: BackupError) -> Result<(), BackupError> {
        if !error.is_transient() {
            return Err(error);
        }
        (self.observe)(ArchiveEvent::Retrying(&error));
        sleep(RETRY_PAUSE).await;
        Ok(())
    }
}

struct Archiver<'a, S> {
    run: &'a Run<'a, S>,
    keeper: Option<Keeper<'a, S>>,
    /// True once there is an archive that a new start would interrupt.
    is_continuing: Cell<bool>,
    /// True while the backup on which the new segments rest is being uploaded.
    is_backing_up: Cell<bool>,
}

/// The end of the archive, and the blocks that have been read but not written.
struct Writer {
    position: Position,
    pending: Vec<Block>,
    pending_bytes: usize,
    /// The time up to which the written part is current.
    until: LogTime,
    /// The last segment if it has no blocks. The next one makes it obsolete.
    idle: Option<SegmentName>,
    /// The height that the replicas had at the last survey, if a quorum answered it.
    goal: Option<Height>,
    base: BaseWatch,
}

impl Writer {
    fn new(position: Position, until: LogTime) -> Self {
        Writer {
            position,
            pending: Vec::new(),
            pending_bytes: 0,
            until,
            idle: None,
            goal: None,
            base: BaseWatch::default(),
        }
    }

    /// Returns the last height in the store.
    fn written(&self) -> Height {
        match self.pending.first() {
            Some(first_pending) => first_pending.height().prev(),
            None => self.position.block.height,
        }
    }

    /// Returns a writer that continues from the state of a backup.
    fn after(backup: &Backup) -> Self {
        let block = backup.manifest.block;
        let configuration = backup.manifest.configuration.clone();
        Writer::new(Position { service: backup.service(), block, configuration }, backup.time)
    }
}

/// Whether the log continues from a writer's position.
#[derive(PartialEq, Eq)]
enum Log {
    Continues,
    Compacted,
}

impl<S: Service> Archiver<'_, S> {
    /// Archives until `stop`, and then writes the last blocks. The service is at `head` now.
    async fn archive_until(
        &self,
        head: Height,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<(Height, LogTime)>, BackupError> {
        let mut writer = None;
        tokio::select! {
            error = self.archive_ranges(head, &mut writer) => return Err(error),
            () = stop => {}
        }
        let Some(mut writer) = writer else {
            self.run.note_loss("the archiver was stopped before it archived anything".to_owned());
            return Ok(None);
        };

        // Only the last round's survey can show that the archive is complete, so forget the goal of an earlier one.
        writer.goal = None;
        // The service may be stopping too. The blocks that were read earlier are written in any case.
        let round = timeout(STOP_TIMEOUT, self.round(&mut writer, Duration::ZERO)).await;
        self.flush(&mut writer, None).await?;

        // Note what the archive may lack.
        let height = writer.written();
        // In the crash model, the blocks between the end of the log and the goal may be uncommitted.
        let is_at_end = round == Ok(Ok(Log::Continues)) && self.run.genesis.fault_model != FaultModel::Byzantine;
        match writer.goal {
            None => self.run.note_loss(format!(
                "no quorum answered, so the archive may lack the writes since {}",
                format::format_time(writer.until)
            )),
            Some(goal) if !is_at_end && height < goal => {
                self.run.note_loss(format!("the archive ends at height {height}, but the service has reached {goal}"));
            }
            Some(_) => {}
        }
        if !BaseWatch::default().holds(self.run.store, self.run.genesis.service, height).await? {
            self.run.note_loss(format!("no backup in the store leads to the archived height {height}"));
        }
        if !self.chain_reaches(height).await {
            self.run.note_loss(format!("the certified chain ends below the archived height {height}"));
        }
        Ok(Some((height, writer.until)))
    }

    /// Waits until the store has the certified chain up to `height`, if it is kept and makes progress.
    async fn chain_reaches(&self, height: Height) -> bool {
        match &self.keeper {
            Some(keeper) => keeper.reaches(height).await,
            None => true,
        }
    }

    /// Archives one range after another, until an error is permanent.
    async fn archive_ranges(&self, head: Height, writer: &mut Option<Writer>) -> BackupError {
        // The snapshot of a backup lets the replicas drop blocks that the chain may still need.
        self.chain_reaches(head).await;
        let mut gap = None;
        loop {
            match self.archive_range(writer, gap).await {
                Ok(Some(height)) => gap = Some(height),
                Ok(None) => {}
                Err(error) => {
                    if let Err(error) = self.run.pause_after(error).await {
                        return error;
                    }
                }
            }
        }
    }

    /// Archives from the first usable position above `gap`. Returns what [`Self::follow`] does.
    async fn archive_range(
        &self,
        writer: &mut Option<Writer>,
        gap: Option<Height>,
    ) -> Result<Option<Height>, BackupError> {
        self.is_backing_up.set(false);
        if let Some(resumed) = self.resume(gap).await? {
            return self.follow(writer.insert(resumed)).await;
        }

        // The store has no position to continue from, so the range starts with a new backup.
        if self.is_continuing.get() {
            self.run.note_loss(
                "the store lost the backup on which the archive rested, so the archive starts again".to_owned(),
            );
        }
        self.is_backing_up.set(true);
        // The blocks are archived while the chunks are uploaded. A large backup takes longer than the log lasts.
        let (writer_sender, writer_receiver) = oneshot::channel();
        let mut writer_sender = Some(writer_sender);
        let back_up = async {
            // A backup opens a snapshot in each attempt. The archive continues from the first one.
            let on_open = |backup: &Backup| {
                if let Some(sender) = writer_sender.take() {
                    _ = sender.send(Writer::after(backup));
                }
            };
            let name = Name::generate(ARCHIVER_PREFIX);
            let created =
                create_observed(self.run.store, self.run.service, name, &Progress::default(), on_open).await?;
            self.is_backing_up.set(false);
            self.is_continuing.set(true);
            (self.run.observe)(ArchiveEvent::BackedUp(&created.backup));
            Ok(())
        };
        let follow = async {
            let first =
                writer_receiver.await.map_err(|_| BackupError::Unavailable("no snapshot was opened".to_owned()))?;
            self.follow(writer.insert(first)).await
        };
        let ((), gap) = futures::future::try_join(back_up, follow).await?;
        Ok(gap)
    }

    /// Returns the position from which to continue, or `None` if a new backup is needed.
    async fn resume(&self, gap: Option<Height>) -> Result<Option<Writer>, BackupError> {
        let catalog = Catalog::read(self.run.store, self.run.genesis.service).await?.intact(self.run.store).await?;
        let ranges = catalog.ranges();
        // The log may still reach back to the end of the archive, although there are later backups.
        let last_archived = ranges.iter().rposition(|range| !catalog.segments_from(range.first).is_empty());
        if last_archived.is_some() {
            self.is_continuing.set(true);
        }
        let start = last_archived.unwrap_or(ranges.len().saturating_sub(1));
        // The log cannot continue a range that ends at or below the gap.
        for range in ranges[start..].iter().filter(|range| Some(range.last) > gap) {
            match self.end_of(&catalog, range).await {
                Err(error @ BackupError::Damaged { .. }) => (self.run.observe)(ArchiveEvent::Retrying(&error)),
                result => return result.map(Some),
            }
        }
        Ok(None)
    }

    /// Returns a writer that continues from the last state of `range`.
    async fn end_of(&self, catalog: &Catalog, range: &Range) -> Result<Writer, BackupError> {
        if let Some(backup) = catalog.backups.iter().find(|backup| backup.height() == range.last) {
            return Ok(Writer { until: range.until, ..Writer::after(backup) });
        }
        let name = catalog.segments.iter().find(|name| name.last == range.last && name.after < name.last);
        let name = *name.expect("a range ends with a backup or with a block");
        let Segment { configuration, blocks, .. } = Segment::read(self.run.store, catalog.service, name).await?;
        let block = blocks.last().expect("a segment has the blocks in its name").reference();
        Ok(Writer::new(Position { service: catalog.service, block, configuration }, range.until))
    }

    /// Archives until the replicas have compacted the next block, and returns the last height. Returns `None` if the
    /// archive has lost its base.
    async fn follow(&self, writer: &mut Writer) -> Result<Option<Height>, BackupError> {
        (self.run.observe)(ArchiveEvent::Started(writer.position.block.height));
        loop {
            let outcome = match self.round(writer, self.run.options.interval).await {
                // The base has no record until its upload ends, so a check would take it for lost.
                Ok(Log::Continues) if self.is_backing_up.get() => continue,
                Ok(Log::Continues) => {
                    self.is_continuing.set(true);
                    let height = writer.written();
                    match writer.base.holds(self.run.store, self.run.genesis.service, height).await {
                        Ok(true) => Ok(()),
                        Ok(false) => {
                            (self.run.observe)(ArchiveEvent::BaseLost(height));
                            return Ok(None);
                        }
                        Err(error) => Err(error),
                    }
                }
                Ok(Log::Compacted) => match self.flush(writer, None).await {
                    Ok(()) => break,
                    Err(error) => Err(error),
                },
                // The service may never return, so the blocks in memory must not wait for it.
                Err(round_error) => match self.flush(writer, None).await {
                    Ok(()) => Err(round_error),
                    Err(flush_error) => Err(flush_error),
                },
            };
            if let Err(error) = outcome {
                self.run.pause_after(error).await?;
            }
        }

        let height = writer.written();
        (self.run.observe)(ArchiveEvent::Gap(height));
        if self.is_continuing.get() {
            self.run.note_loss(format!("the archive has a gap above height {height}"));
        }
        Ok(Some(height))
    }

    /// Brings the archive up to date, and then keeps reading the log until `duration` has passed.
    async fn round(&self, writer: &mut Writer, duration: Duration) -> Result<Log, BackupError> {
        let began = Instant::now();
        let asked_at = format::now();
        let height_before = writer.position.block.height;
        let survey = self.run.service.survey().await?.require_genesis(&self.run.genesis)?;
        let mut tail = Tail::new(&survey).holding(self.run.reader(ARCHIVE), writer.written(), HOLD_TIME);
        let goal = survey.committed_max();
        writer.goal = goal;
        if self.catch_up(writer, &mut tail, goal.unwrap_or_default()).await? == Log::Compacted {
            return Ok(Log::Compacted);
        }

        // Heads below the archive's end prove nothing, because those replicas lag or have lost blocks.
        let is_current = goal.is_some_and(|goal| (height_before..=writer.position.block.height).contains(&goal));
        let current_until = if is_current { Some(survey.clamp_time(asked_at)) } else { None };
        self.flush(writer, current_until).await?;

        while began.elapsed() + POLL_INTERVAL < duration {
            sleep(POLL_INTERVAL).await;
            if self.catch_up(writer, &mut tail, Height::ZERO).await? == Log::Compacted {
                return Ok(Log::Compacted);
            }
        }
        sleep_until(began + duration).await;
        Ok(Log::Continues)
    }

    /// Reads until a replica has no further block. Below `goal`, it also asks the others.
    async fn catch_up(&self, writer: &mut Writer, tail: &mut Tail<'_>, goal: Height) -> Result<Log, BackupError> {
        loop {
            if writer.pending_bytes >= SEGMENT_BYTES {
                self.flush(writer, None).await?;
            }
            let (blocks, has_more) = match tail.next(&mut writer.position).await? {
                Next::Blocks(blocks, has_more) => (blocks, has_more),
                Next::End => return Ok(Log::Continues),
                Next::Gap => return Ok(Log::Compacted),
            };
            for (block, _) in blocks {
                writer.pending_bytes += block::HEADER_BYTES_MAX + block.body().len();
                writer.pending.push(block);
            }
            if !has_more && writer.position.block.height >= goal {
                return Ok(Log::Continues);
            }
        }
    }

    /// Writes the pending blocks. `current` is a time before which no further block was committed.
    async fn flush(&self, writer: &mut Writer, current: Option<LogTime>) -> Result<(), BackupError> {
        let last = writer.position.block.height;
        let configuration = writer.position.configuration.clone();
        let not_before = LogTime::from_millis(writer.until.as_millis().saturating_add(1));
        let segment = Segment { not_before, configuration, blocks: writer.pending.clone() };
        let last_block_time = segment.blocks.last().map(|block| segment.time_of(block));
        let until = match last_block_time.max(current) {
            Some(until) if until > writer.until => until,
            // The segment would add neither blocks nor time.
            _ => return Ok(()),
        };
        let name = SegmentName { after: writer.written(), last, until };

        // The chain goes first, so that an audit can tell from the archive that the end of the chain is missing.
        self.chain_reaches(last).await;
        let folder = self.run.store.folder(self.run.genesis.service, ARCHIVE);
        folder.put(&name.to_string(), segment.encode()).await?;
        let is_idle = segment.blocks.is_empty();
        if !is_idle {
            let head = Head { folder: ARCHIVE, height: last };
            head.replace(name.after, self.run.store, self.run.genesis.service).await?;
        }
        writer.pending = Vec::new();
        writer.pending_bytes = 0;
        writer.until = until;
        (self.run.observe)(ArchiveEvent::Archived(last, until));

        let obsolete = writer.idle.take().map(|idle| idle.to_string());
        if is_idle {
            writer.idle = Some(name);
        }
        // Archiving does not depend on the permission to delete, and a prune removes what is left.
        if let Err(error) = folder.delete(obsolete.as_slice()).await {
            tracing::debug!(%error, "failed to delete an obsolete segment");
        }
        Ok(())
    }
}
