//! Copies the certified blocks of a running service to the store.
//!
//! The keeper reads the log on its own, so that it never waits for a backup or a survey. A faulty replica can delay
//! both. It trusts only the genesis, and verifies the end of the stored chain again before it continues there.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use lockstep_client::proof::{Certificate, CertifiedBlock, Ed25519, EpochChange, History, verify};
use lockstep_types::{Block, BlockRef, Epoch, Genesis, Height, ServiceId, block};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::{ChainReader, ChainWriter, Record, StoredChain};
use crate::archive::{Run, SEGMENT_BYTES};
use crate::format::CHAIN;
use crate::segment::SegmentName;
use crate::snapshot::certified_history;
use crate::tail::{Next, Position, Tail};
use crate::{ArchiveEvent, BackupError, Service, Survey};

/// The time between two reads of the log.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time after a read for which the replicas keep the blocks that the chain lacks. No backup can bridge its gaps.
const HOLD_TIME: Duration = Duration::from_secs(600);
/// The time between two searches for the voters.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which the archive waits for a chain that makes no progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The writer of one service's chain.
pub(crate) struct Keeper<'a, S> {
    run: &'a Run<'a, S>,
    /// The last height in the store. It is sent again after each page, as a sign of progress.
    stored: watch::Sender<Height>,
    /// The height for which the archive waits.
    wanted: Cell<Height>,
    wake: Notify,
}

/// The verified end of the chain, and the blocks that have not been written.
struct End {
    history: History,
    position: Position,
    pending: Vec<CertifiedBlock>,
    pending_bytes: usize,
    written: Instant,
}

impl<'a, S: Service> Keeper<'a, S> {
    pub fn new(run: &'a Run<'a, S>) -> Self {
        Keeper { run, stored: watch::Sender::new(Height::ZERO), wanted: Cell::default(), wake: Notify::new() }
    }

    /// Has the blocks up to `height` written now. Returns false if that makes no progress.
    pub async fn reaches(&self, height: Height) -> bool {
        let mut stored = self.stored.subscribe();
        self.wanted.set(height);
        while *stored.borrow_and_update() < height {
            self.wake.notify_one();
            if timeout(PROGRESS_TIMEOUT, stored.changed()).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Keeps the chain until an error is permanent.
    pub async fn keep(&self, survey: Survey) -> BackupError {
        let Err(error) = self.follow(survey).await;
        error
    }

    /// Reads the log from the voters of the last survey, while the next survey runs.
    async fn follow(&self, mut survey: Survey) -> Result<Infallible, BackupError> {
        let mut end = self.resume().await?;
        self.stored.send_replace(end.position.block.height);
        loop {
            let is_surveyed = Cell::new(false);
            let survey_again = async {
                sleep(SURVEY_INTERVAL).await;
                // The archive's writer reports a failed survey, and the known voters still serve.
                let next = self.run.service.survey().await.and_then(|next| next.require_genesis(&self.run.genesis));
                is_surveyed.set(true);
                Ok::<_, BackupError>(next.ok())
            };
            let read = async {
                while !is_surveyed.get() {
                    if let Err(step_error) = self.step(&survey, &mut end).await {
                        // The service may never return, so the blocks in memory must not wait for it.
                        let error = match self.write(&mut end).await {
                            Ok(()) => step_error,
                            Err(write_error) => write_error,
                        };
                        self.run.pause_after(error).await?;
                    }
                }
                Ok(())
            };
            let (next, ()) = futures::future::try_join(survey_again, read).await?;
            if let Some(next) = next {
                survey = next;
            }
        }
    }

    /// Returns the end of the newest part that is valid, or else the genesis.
    async fn resume(&self) -> Result<End, BackupError> {
        let StoredChain { folder, mut parts } = StoredChain::list(self.run.store, self.run.genesis.service).await?;
        parts.sort_by_key(|part| part.last);
        for name in parts.iter().rev().map(SegmentName::to_string) {
            let part = folder.get(&name).await?.unwrap_or_default();
            match End::of_part(&self.run.genesis, &part) {
                Ok(end) => return Ok(end),
                Err(cause) => {
                    let error = BackupError::Damaged { object: folder.locate(&name), cause };
                    (self.run.observe)(ArchiveEvent::Retrying(&error));
                }
            }
        }
        Ok(End::new(&self.run.genesis))
    }

    /// Writes a part if one is due, and reads one page.
    async fn step(&self, survey: &Survey, end: &mut End) -> Result<(), BackupError> {
        let is_full = end.pending_bytes >= SEGMENT_BYTES;
        if self.is_wanted(end) || is_full || end.written.elapsed() >= self.run.options.interval {
            self.write(end).await?;
        }

        let mut tail = Tail::new(survey).holding(self.run.reader(CHAIN), *self.stored.borrow(), HOLD_TIME);
        let has_more = match tail.next(&mut end.position).await? {
            Next::Blocks(blocks, has_more) => {
                end.append(blocks).map_err(BackupError::Refused)?;
                // This tells `reaches` that the keeper makes progress, although the stored height is the same.
                self.stored.send_modify(|_| {});
                has_more
            }
            Next::End => false,
            Next::Gap => return self.skip_gap(survey, end).await,
        };
        if !has_more && !self.is_wanted(end) {
            let _ = timeout(POLL_INTERVAL, self.wake.notified()).await;
        }
        Ok(())
    }

    /// Returns whether the archive waits for a height that writing the pending blocks would reach.
    fn is_wanted(&self, end: &End) -> bool {
        let wanted = self.wanted.get();
        !end.pending.is_empty() && *self.stored.borrow() < wanted && wanted <= end.position.block.height
    }

    /// Continues at the oldest block that f+1 replicas retain. One alone could hand out old blocks forever.
    async fn skip_gap(&self, survey: &Survey, end: &mut End) -> Result<(), BackupError> {
        let service = end.position.service;
        let after = end.position.block.height;
        if after == Height::ZERO && !self.run.options.allow_incomplete {
            return Err(BackupError::Refused(
                "the replicas no longer have block 1, so the chain cannot start at the genesis; pass \
                 --allow-incomplete to start at their oldest block"
                    .to_owned(),
            ));
        }
        // A part holds only consecutive blocks, so the current one ends before the gap.
        self.write(end).await?;

        let history = certified_history(survey).await?;
        let mut starts = Vec::new();
        for (block, certificate) in Tail::new(survey).oldest(after).await {
            if let Ok(position) = position_after(service, &history, &block, certificate.clone())
                && position.block.height > after
            {
                starts.push((position, (block, certificate)));
            }
        }
        starts.sort_by_key(|(position, _)| position.block.height);
        let start = starts.into_iter().nth(survey.witnesses().liars_max);
        let (position, first) = start.ok_or_else(|| survey.failure("the oldest block", &[]))?;

        (self.run.observe)(ArchiveEvent::ChainGap(after));
        self.run.note_loss(format!(
            "the certified chain lacks blocks {} to {}",
            after.next(),
            position.block.height.prev()
        ));
        end.history = history;
        end.position = position;
        end.append(vec![first]).map_err(BackupError::Refused)
    }

    /// Writes the pending blocks as one part, if there are any.
    async fn write(&self, end: &mut End) -> Result<(), BackupError> {
        let (Some(first), Some(last)) = (end.pending.first(), end.pending.last()) else { return Ok(()) };
        let after = first.block.height().prev();
        let last = last.block.header();
        let name = SegmentName { after, last: last.height, until: last.log_time };
        let part = end.encode().expect("writing to memory succeeds");
        self.run.store.folder(end.position.service, CHAIN).put(&name.to_string(), part.into()).await?;
        end.pending = Vec::new();
        end.pending_bytes = 0;
        end.written = Instant::now();
        self.stored.send_replace(name.last);
        Ok(())
    }
}

impl End {
    fn new(genesis: &Genesis) -> Self {
        let position =
            Position { service: genesis.service, block: BlockRef::GENESIS, configuration: genesis.configuration() };
        End { history: History::new(genesis), position, pending: Vec::new(), pending_bytes: 0, written: Instant::now() }
    }

    /// Verifies the membership changes of a stored part and its last block, and returns the end after that block.
    fn of_part(genesis: &Genesis, part: &[u8]) -> Result<Self, String> {
        let mut reader = ChainReader::new(part)?;
        let mut end = End::new(genesis);
        let mut last = None;
        while let Some(record) = reader.read()? {
            match record {
                Record::Change(change) => end.add_change(*change)?,
                Record::Block(block) => last = Some(block),
            }
        }
        let CertifiedBlock { block, certificate } = last.ok_or("it has no block")?;
        end.position = position_after(genesis.service, &end.history, &block, Some(certificate))?;
        Ok(end)
    }

    fn add_change(&mut self, change: EpochChange) -> Result<(), String> {
        let verified = verify(self.position.service, &Ed25519::default(), change);
        verified.and_then(|change| self.history.extend(&change)).map(drop).map_err(|error| error.to_string())
    }

    /// Takes the blocks over which the position has advanced.
    fn append(&mut self, blocks: Vec<(Block, Option<Certificate>)>) -> Result<(), String> {
        for (block, certificate) in blocks {
            let certificate = certificate.ok_or("a block has no certificate")?;
            if block.header().change.is_some() {
                self.add_change(EpochChange { header: *block.header(), certificate: certificate.clone() })?;
            }
            self.pending_bytes += block::HEADER_BYTES_MAX + block.body().len() + size_of_val(&*certificate.signatures);
            self.pending.push(CertifiedBlock { block, certificate });
        }
        Ok(())
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut part = Vec::new();
        let mut writer = ChainWriter::new(&mut part, self.position.service)?;
        for change in self.history.changes_from(Epoch::FIRST) {
            writer.write(&Record::Change(Box::new(change.clone())))?;
        }
        for block in &self.pending {
            writer.write(&Record::Block(block.clone()))?;
        }
        writer.finish()?;
        Ok(part)
    }
}

/// Verifies a block whose parent is not at hand, and returns the position after it.
fn position_after(
    service: ServiceId,
    history: &History,
    block: &Block,
    certificate: Option<Certificate>,
) -> Result<Position, String> {
    let header = block.header();
    // The voters of an epoch can still sign after it has ended.
    let has_ended = history.changes_from(header.epoch).first().is_some_and(|end| end.header.height < header.height);
    let is_in_epoch = !has_ended && header.height > Height::ZERO;
    let configuration = match history.configuration(header.epoch) {
        Some(configuration) if is_in_epoch => configuration.clone(),
        _ => return Err("its block lies outside of the known epochs".to_owned()),
    };

    // The parent is taken from the block itself, so only the certificate vouches for the block.
    let parent = BlockRef { height: header.height.prev(), hash: header.parent, ..BlockRef::GENESIS };
    let mut position = Position { service, block: parent, configuration };
    position.advance(block, certificate)?;
    Ok(position)
}
