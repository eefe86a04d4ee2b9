//! Random access to the records of committed batches, from any thread.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::error::{IoFailure, ReadError};
use crate::format::{FRAME, Frame, segment_name};
use crate::{Disk, Location, WalId};

/// Reads committed records. A location whose batch is not committed yet reads as damaged.
pub struct Reader<D> {
    disk: Arc<D>,
    id: WalId,
}

impl<D: Disk> Reader<D> {
    pub(crate) fn new(disk: Arc<D>, id: WalId) -> Self {
        Reader { disk, id }
    }

    /// Reads the payload at `location` and verifies its digest, which binds it to this position in this log.
    pub fn read(&self, location: Location) -> Result<Bytes, ReadError> {
        read_record(&*self.disk, &self.id, location)
    }
}

/// Like [`Reader::read`], for a caller that has only the disk.
pub fn read_record(disk: &impl Disk, id: &WalId, location: Location) -> Result<Bytes, ReadError> {
    let name = segment_name(location.segment);
    let damaged = ReadError::Damaged { segment: location.segment, offset: location.offset };
    let Some(at) = location.offset.checked_sub(FRAME as u64) else { return Err(damaged) };
    let mut bytes = BytesMut::zeroed(FRAME + location.len as usize);
    disk.read_at(&name, at, &mut bytes).map_err(IoFailure::of("read", &name))?;
    let bytes = bytes.freeze();
    let frame = Frame::decode(bytes.first_chunk().expect("the buffer holds at least a frame"));
    let payload = bytes.slice(FRAME..);
    if frame.covers(id, location.segment, at, &payload) { Ok(payload) } else { Err(damaged) }
}

impl<D> Clone for Reader<D> {
    fn clone(&self) -> Self {
        Reader { disk: Arc::clone(&self.disk), id: self.id }
    }
}
