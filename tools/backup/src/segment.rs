//! A segment of the archive: consecutive committed blocks in one immutable object.
//!
//! The name has the heights and the time up to which the archive was current, so a listing shows what can be restored.
//! Segments of two archivers may overlap. A segment without blocks says that the service was idle until its time.
//!
//! Log time stands still in an idle service and can lag the clocks, so it alone cannot say which state belongs to a
//! time.

use std::fmt;

use bytes::Bytes;
use lockstep_client::proof::Body;
use lockstep_types::{Block, Configuration, FaultModel, FeatureLevel, Height, LogTime, ServiceId};

use crate::format::{self, ARCHIVE};
use crate::store::Folder;
use crate::{BackupError, Store};

/// The name of a segment. Names sort by their first block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    /// The height below the first block.
    pub after: Height,
    /// The height of the last block, or `after` if there is none.
    pub last: Height,
    /// No block above `last` was committed before this time.
    pub until: LogTime,
}

impl SegmentName {
    /// Returns the names of this form in a folder, in order.
    pub async fn list(folder: &Folder) -> Result<Vec<Self>, BackupError> {
        let mut names: Vec<_> = folder.list().await?.iter().filter_map(|entry| Self::parse(&entry.name)).collect();
        names.sort_unstable();
        Ok(names)
    }

    pub fn parse(text: &str) -> Option<Self> {
        let numbers: Vec<u64> = text.split('-').map(|part| part.parse().ok()).collect::<Option<_>>()?;
        let [after, last, until] = numbers[..] else { return None };
        let name =
            SegmentName { after: Height::new(after), last: Height::new(last), until: LogTime::from_millis(until) };
        // Requests derive the object's name from the numbers, so no other spelling of them counts.
        if after <= last && name.to_string() == text { Some(name) } else { None }
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:020}-{:015}", self.after.get(), self.last.get(), self.until.as_millis())
    }
}

/// The contents of a segment.
#[derive(Debug)]
pub(crate) struct Segment {
    /// The blocks were not committed before this time.
    pub not_before: LogTime,
    /// The configuration above the last block, with which an archiver checks the next certificates.
    pub configuration: Configuration,
    pub blocks: Vec<Block>,
}

impl Segment {
    /// Returns the time of a block. After an outage, log time lags behind the real time, and the archiver's observation
    /// corrects it. Otherwise a restore to some time could include much later writes.
    pub fn time_of(&self, block: &Block) -> LogTime {
        block.header().log_time.max(self.not_before)
    }

    pub fn encode(&self) -> Bytes {
        let level = self.blocks.iter().map(|block| Body::level_of(block.body())).max();
        let is_byzantine = self.configuration.fault_model() == FaultModel::Byzantine;
        // The segment gets the oldest format whose readers execute its blocks correctly.
        let version = match level {
            Some(level) if is_byzantine && level > FeatureLevel::CLOCKS => format::LEVELS_VERSION,
            Some(FeatureLevel::CLOCKS) if is_byzantine => format::TICKS_VERSION,
            _ => format::FIRST_VERSION,
        };
        format::seal_as(version, |out| {
            out.u64(self.not_before.as_millis()).bytes(&self.configuration.encode()).list(&self.blocks, Block::write);
        })
    }

    /// Reads a segment, and checks that it has the heights in its name.
    pub async fn read(store: &Store, service: ServiceId, name: SegmentName) -> Result<Self, BackupError> {
        let folder = store.folder(service, ARCHIVE);
        let file = name.to_string();
        let damaged = |cause: &str| BackupError::Damaged { object: folder.locate(&file), cause: cause.to_owned() };
        let bytes = folder.get(&file).await?.ok_or_else(|| damaged("it is missing"))?;
        let segment = format::open(folder.locate(&file), bytes, |reader| {
            let not_before = reader.log_time("time")?;
            let configuration = Configuration::decode(reader.bytes("configuration")?)?;
            let count = reader.u32("block count")?;
            let blocks = (0..count).map(|_| Block::read(reader)).collect::<Result<_, _>>()?;
            Ok(Segment { not_before, configuration, blocks })
        })?;
        let parent_heights = segment.blocks.iter().map(|block| block.height().prev().get());
        if !parent_heights.eq(name.after.get()..name.last.get()) {
            return Err(damaged("it does not have the blocks in its name"));
        }
        Ok(segment)
    }
}
