//! `KV.Range`, whose response may be larger than the replica's memory for responses.
//!
//! The concatenation of encoded messages is a message, so a large response is sent in pieces, each read when the client
//! has taken the previous one. gRPC needs the length first, which costs one further pass over the range.
//!
//! All pieces are read at one revision. A download keeps a frozen copy of the store, so that no compaction can overtake
//! it. Only a few keep theirs for long, and the others continue in the history of the newest state.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use lockstep_etcd::{Budget, Error, Operation, RangeStream, Response, View, pb};
use lockstep_machine::FrozenStore;
use prost::Message;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use tonic::Status;

use super::Call;
use super::methods::{Reply, encode};

/// The memory up to which a response is built at once.
pub(super) const WHOLE_BYTES_MAX: usize = 4 << 20;
/// The size of a piece, without its last key.
pub(super) const PIECE_BYTES: usize = 256 << 10;
/// The size limit of a protocol buffer, less room for the header.
pub(super) const RESPONSE_BYTES_MAX: usize = 2047 << 20;
/// The time for which every download keeps its frozen copy.
const PIN_TIME_MIN: Duration = Duration::from_secs(10);
/// The further time for those that get a permit.
const PIN_TIME: Duration = Duration::from_secs(600);

impl Call {
    pub(super) async fn range(&self, request: pb::RangeRequest) -> Result<Reply, Status> {
        let operation = Operation::RequestRange(request.clone());
        let is_divisible = RangeStream::supports(&request);
        let bytes_max = if is_divisible { WHOLE_BYTES_MAX } else { usize::MAX };
        let body = self.authorize_operation(&operation).await?;
        match self.read(operation, body, bytes_max).await? {
            Ok(Response::ResponseRange(response)) => {
                let header = self.api.header(response.header.map_or(0, |header| header.revision));
                Ok(encode(&pb::RangeResponse { header, ..response }).into())
            }
            Ok(_) => Err(Status::internal("lockstep: unexpected response to a range")),
            // The state is at least as new as that of the first attempt, so the read needs no further barrier.
            Err(Error::ResponseTooLarge) if is_divisible => Box::pin(self.clone().download(request)).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Answers a range in pieces. The first piece is the header.
    async fn download(self, request: pb::RangeRequest) -> Result<Reply, Status> {
        let (pinned, pin) = self.pin_for_download().await?;
        let range = RangeStream::new(request)?.with_chunks_of(PIECE_BYTES);

        // The first pass fixes the revision and measures the response.
        let first_pass = move |view: View<'_>, budget: &mut Budget| {
            let newest = view.head().revision;
            let range = range.started_at(newest);
            length(&range, view, *budget).map(|bytes| (range, newest, bytes))
        };
        let (range, newest, bytes) = self.scan(pinned.upgrade(), first_pass).await??;

        let first = encode(&pb::RangeResponse { header: self.api.header(newest), ..Default::default() });
        let pieces = stream::try_unfold((self, Some(range), pinned, pin), |(call, range, pinned, pin)| async move {
            let Some(range) = range else { return Ok::<Option<(Bytes, _)>, Status>(None) };
            let read = move |view: View<'_>, budget: &mut Budget| {
                piece(&range, view, budget).map(|(piece, rest)| (encode(&piece), rest))
            };
            let (piece, rest) = call.read_large(Weak::clone(&pinned), read).await??;
            Ok(Some((piece, (call, rest, pinned, pin))))
        });
        Ok(Reply { first, rest: Some((bytes, pieces.boxed())) })
    }

    /// Keeps a frozen copy until the sender is dropped, or until the download has taken too long.
    pub(super) async fn pin_for_download(&self) -> Result<(Weak<FrozenStore>, oneshot::Sender<()>), Status> {
        let (pin, released) = oneshot::channel();
        let needed = while_permitted(Arc::clone(&self.api.readers.pins), released);
        let pinned = self.pin(needed).await?;
        Ok((pinned, pin))
    }

    /// Keeps a frozen copy until `needed` completes, whether or not the client is reading.
    pub(super) async fn pin(
        &self,
        needed: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Weak<FrozenStore>, Status> {
        let store = self.api.freeze().await?;
        let pinned = Arc::downgrade(&store);
        tokio::spawn(async move {
            needed.await;
            // This may free millions of entries.
            tokio::task::spawn_blocking(move || drop(store));
        });
        Ok(pinned)
    }
}

/// Returns when a download has dropped the sender or its time is up.
async fn while_permitted(pins: Arc<Semaphore>, mut released: oneshot::Receiver<()>) {
    let is_released = timeout(PIN_TIME_MIN, &mut released).await.is_ok();
    if is_released {
        return;
    }
    let Ok(_permit) = pins.try_acquire() else { return };
    let _ = timeout(PIN_TIME, released).await;
}

/// Returns the next chunk without a header, which the download has sent first.
fn piece(
    range: &RangeStream,
    view: View<'_>,
    budget: &mut Budget,
) -> Result<(pb::RangeResponse, Option<RangeStream>), Error> {
    let (chunk, rest) = range.next_chunk(view, budget)?;
    Ok((pb::RangeResponse { header: None, ..chunk }, rest))
}

/// Returns the encoded size of all pieces.
fn length(range: &RangeStream, view: View<'_>, mut budget: Budget) -> Result<usize, Error> {
    // Each piece is dropped once it is measured, so their sum needs no limit on memory.
    budget.bytes = usize::MAX;
    let mut rest = Some(range.clone());
    let mut bytes = 0;
    while let Some(range) = rest {
        let (piece, next) = piece(&range, view, &mut budget)?;
        bytes += piece.encoded_len();
        if bytes > RESPONSE_BYTES_MAX {
            return Err(Error::ResponseTooLarge);
        }
        rest = next;
    }
    Ok(bytes)
}
