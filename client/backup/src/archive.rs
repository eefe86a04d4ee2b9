//! Archives the committed blocks of a service continuously.
//!
//! The archiver reads the log every second, because a busy service soon compacts it, and writes a segment in every
//! interval. Before that it asks a quorum for their heads. Once it has the blocks up to those, the archive is complete
//! up to the time of the question, and the segment's name says so.
//!
//! All its state is in the store. It starts from the end of the archive, or from a later backup if the replicas have
//! compacted the next block. If there is no such backup, it takes one. Segments are immutable and may overlap, so two
//! archivers need no coordination.

use std::time::Duration;

use lockstep_types::{Block, Genesis, Height, LogTime, block};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::create::create_observed;
use crate::format::{self, ARCHIVE};
use crate::record::ARCHIVER_PREFIX;
use crate::segment::{Segment, SegmentName};
use crate::tail::{Next, Position, Tail};
use crate::{Backup, BackupError, Catalog, Name, Progress, Range, Service, Store};

/// The size at which a segment is written before its interval has ended.
const SEGMENT_BYTES: usize = 8 << 20;
/// The longest time between two reads of the log.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an error.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The time for which a stopping archiver reads the last blocks.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A step of an archiver that its user should know about.
#[derive(Debug)]
#[non_exhaustive]
pub enum ArchiveEvent<'a> {
    /// The archiver reads the blocks above this height.
    Started(Height),
    /// The replicas have compacted the block above this height, so the archive has a gap.
    Gap(Height),
    /// The archiver has taken a backup to continue from.
    BackedUp(&'a Backup),
    /// The archive reaches this height and time.
    Archived(Height, LogTime),
    /// An operation failed and will be repeated.
    Retrying(&'a BackupError),
}

/// Archives the blocks of a service until `stop` completes. Returns the service's genesis, and the height and the time
/// that this process reached.
///
/// # Errors
/// The service or the store is unavailable at the start, or fails later in a way that a retry cannot cure.
pub async fn archive(
    store: &Store,
    service: &impl Service,
    interval: Duration,
    observe: &dyn Fn(ArchiveEvent<'_>),
    stop: impl Future<Output = ()>,
) -> Result<(Genesis, Option<(Height, LogTime)>), BackupError> {
    let genesis = service.survey().await?.genesis;
    store.folder(genesis.service, format::BACKUPS).list().await?;
    let archiver = Archiver { store, service, genesis, interval, observe };
    let mut writer = None;
    tokio::select! {
        error = archiver.run(&mut writer) => return Err(error),
        () = stop => {}
    }
    if let Some(writer) = &mut writer {
        // The service may be stopping too. The blocks that were read earlier are written in any case.
        let _ = timeout(STOP_TIMEOUT, archiver.round(writer, Duration::ZERO)).await;
        archiver.flush(writer, None).await?;
    }
    Ok((archiver.genesis, writer.map(|writer| (writer.position.block.height, writer.until))))
}

struct Archiver<'a, S> {
    store: &'a Store,
    service: &'a S,
    genesis: Genesis,
    interval: Duration,
    observe: &'a dyn Fn(ArchiveEvent<'_>),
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
}

impl Writer {
    fn new(position: Position, until: LogTime) -> Self {
        Writer { position, pending: Vec::new(), pending_bytes: 0, until, idle: None }
    }

    fn after(backup: &Backup) -> Self {
        let (block, configuration) = (backup.manifest.block, backup.manifest.configuration.clone());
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
    /// Archives one range after another, until an error is permanent.
    async fn run(&self, writer: &mut Option<Writer>) -> BackupError {
        let mut gap = None;
        loop {
            match self.archive_range(writer, gap).await {
                Ok(height) => gap = Some(height),
                Err(error) => {
                    if let Err(error) = self.pause_after(error).await {
                        return error;
                    }
                }
            }
        }
    }

    async fn pause_after(&self, error: BackupError) -> Result<(), BackupError> {
        if !error.is_transient() {
            return Err(error);
        }
        (self.observe)(ArchiveEvent::Retrying(&error));
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Archives from the first usable position above `gap`. Returns the height at which the next gap begins.
    async fn archive_range(&self, writer: &mut Option<Writer>, gap: Option<Height>) -> Result<Height, BackupError> {
        if let Some(resumed) = self.resume(gap).await? {
            return self.follow(writer.insert(resumed)).await;
        }
        // The blocks are archived while the chunks are uploaded. A large backup takes longer than the log lasts.
        let (opened, first) = oneshot::channel();
        let mut opened = Some(opened);
        let back_up = async {
            let on_open = |backup: &Backup| _ = opened.take().map(|opened| opened.send(Writer::after(backup)).is_ok());
            let name = Name::generate(ARCHIVER_PREFIX);
            let created = create_observed(self.store, self.service, name, &Progress::default(), on_open).await?;
            (self.observe)(ArchiveEvent::BackedUp(&created.backup));
            Ok(())
        };
        let follow = async {
            let first = first.await.map_err(|_| BackupError::Unavailable("no snapshot was opened".to_owned()))?;
            self.follow(writer.insert(first)).await
        };
        futures::future::try_join(back_up, follow).await.map(|((), height)| height)
    }

    /// Returns the position from which to continue, or `None` if a new backup is needed.
    async fn resume(&self, gap: Option<Height>) -> Result<Option<Writer>, BackupError> {
        let catalog = Catalog::read(self.store, self.genesis.service).await?;
        let ranges = catalog.ranges();
        // The log may still reach back to the end of the archive, although there are later backups.
        let archived = ranges.iter().rposition(|range| !catalog.chain(range.first).is_empty());
        let start = archived.unwrap_or(ranges.len().saturating_sub(1));
        for range in ranges[start..].iter().filter(|range| Some(range.last) > gap) {
            match self.end_of(&catalog, range).await {
                Err(error @ BackupError::Damaged { .. }) => (self.observe)(ArchiveEvent::Retrying(&error)),
                result => return result.map(Some),
            }
        }
        Ok(None)
    }

    async fn end_of(&self, catalog: &Catalog, range: &Range) -> Result<Writer, BackupError> {
        if let Some(backup) = catalog.backups.iter().find(|backup| backup.height() == range.last) {
            return Ok(Writer { until: range.until, ..Writer::after(backup) });
        }
        let name = catalog.segments.iter().find(|name| name.last == range.last && name.after < name.last);
        let name = *name.expect("a range ends with a backup or with a block");
        let Segment { configuration, blocks, .. } = Segment::read(self.store, catalog.service, name).await?;
        let block = blocks.last().expect("a segment has the blocks in its name").reference();
        Ok(Writer::new(Position { service: catalog.service, block, configuration }, range.until))
    }

    /// Archives until the replicas have compacted the next block, and returns the last height.
    async fn follow(&self, writer: &mut Writer) -> Result<Height, BackupError> {
        (self.observe)(ArchiveEvent::Started(writer.position.block.height));
        loop {
            let written = match self.round(writer, self.interval).await {
                Ok(Log::Continues) => continue,
                Ok(Log::Compacted) => match self.flush(writer, None).await {
                    Ok(()) => break,
                    Err(error) => Err(error),
                },
                // The service may never return, so the blocks in memory must not wait for it.
                Err(error) => self.flush(writer, None).await.and(Err::<(), _>(error)),
            };
            if let Err(error) = written {
                self.pause_after(error).await?;
            }
        }
        (self.observe)(ArchiveEvent::Gap(writer.position.block.height));
        Ok(writer.position.block.height)
    }

    /// Brings the archive up to date, and then keeps reading the log until `duration` has passed.
    async fn round(&self, writer: &mut Writer, duration: Duration) -> Result<Log, BackupError> {
        let (began, asked, known) = (Instant::now(), format::now(), writer.position.block.height);
        let survey = self.service.survey().await?.expect(&self.genesis)?;
        let (mut tail, goal) = (Tail::new(&survey), survey.committed_max());
        if self.catch_up(writer, &mut tail, goal.unwrap_or_default()).await? == Log::Compacted {
            return Ok(Log::Compacted);
        }
        // Heads below the archive's end prove nothing, because those replicas lag or have lost blocks.
        let is_current = goal.is_some_and(|goal| (known..=writer.position.block.height).contains(&goal));
        self.flush(writer, is_current.then_some(asked)).await?;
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
            writer.pending_bytes += blocks.iter().map(|it| block::HEADER_BYTES_MAX + it.body().len()).sum::<usize>();
            writer.pending.extend(blocks);
            if !has_more && writer.position.block.height >= goal {
                return Ok(Log::Continues);
            }
        }
    }

    /// Writes the pending blocks. `current` is a time before which no further block was committed.
    async fn flush(&self, writer: &mut Writer, current: Option<LogTime>) -> Result<(), BackupError> {
        let (last, configuration) = (writer.position.block.height, writer.position.configuration.clone());
        let not_before = LogTime::from_millis(writer.until.as_millis().saturating_add(1));
        let segment = Segment { not_before, configuration, blocks: writer.pending.clone() };
        let until = segment.blocks.last().map(|block| segment.time_of(block)).max(current);
        let Some(until) = until.filter(|until| *until > writer.until) else { return Ok(()) };
        let name = SegmentName { after: segment.blocks.first().map_or(last, |it| it.height().prev()), last, until };
        let folder = self.store.folder(self.genesis.service, ARCHIVE);
        folder.put(&name.to_string(), segment.encode()).await?;
        (writer.pending, writer.pending_bytes, writer.until) = (Vec::new(), 0, until);
        (self.observe)(ArchiveEvent::Archived(last, until));
        let obsolete = std::mem::replace(&mut writer.idle, segment.blocks.is_empty().then_some(name));
        // Archiving does not depend on the permission to delete, and a prune removes what is left.
        if let Err(error) = folder.delete(obsolete.map(|name| name.to_string()).as_slice()).await {
            tracing::debug!(%error, "failed to delete an obsolete segment");
        }
        Ok(())
    }
}
