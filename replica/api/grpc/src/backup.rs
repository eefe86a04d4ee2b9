//! The backup service: streams the chunks of an agreed snapshot, and returns pages of committed blocks.
//!
//! Each snapshot reader has a task that owns the snapshot's pin. The task reads one chunk ahead of the client, on a
//! blocking thread and at a limited rate. It ends when the client neither requests nor reads for a while, so a client
//! that hangs cannot keep old chunks on the disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use lockstep_replica_ingress::Ingress;
use lockstep_replica_ingress::admin::{Operations, PinnedSnapshot};
use lockstep_replica_ingress::queue::CoreStopped;
use lockstep_replica_ingress::replica::Stage;
use lockstep_replica_net::budget::{Exhausted, Pool};
use lockstep_replica_net::framing;
use lockstep_types::Height;
use lockstep_wire::limits::HOLD_BLOCKS;
use lockstep_wire::v1;
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

/// The time for which a snapshot reader may neither request nor read a chunk.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The rate limit of one snapshot reader, which leaves the disk to the log.
const BYTES_PER_SECOND: u32 = 64 << 20;

/// The implementation of `lockstep.v1.Backup`.
pub(crate) struct BackupService {
    pub ingress: Arc<Ingress>,
}

#[tonic::async_trait]
impl v1::backup_server::Backup for BackupService {
    type ReadSnapshotStream = framing::Responses<v1::ReadSnapshotResponse>;

    async fn read_snapshot(
        &self,
        request: Request<Streaming<v1::ReadSnapshotRequest>>,
    ) -> Result<Response<Self::ReadSnapshotStream>, Status> {
        let (metadata, _, mut requests) = request.into_parts();
        let operations = self.ingress.authorize(&metadata).await?;
        self.ingress.for_admin()?;
        let first = next(&mut requests).await?.ok_or_else(|| Status::invalid_argument("the call has no request"))?;
        let pin = operations.pin_snapshot(Height::new(first.min_height), first.oldest).await?;
        let description = pin.describe();

        let (chunks, mut queue) = mpsc::channel(1);
        let reader = Reader { ingress: Arc::clone(&self.ingress), pin, chunks };
        let task = tokio::spawn(reader.run(requests));

        // The response is the description, then the chunks until the task ends, and then any error of the task.
        let chunks = futures::stream::poll_fn(move |cx| queue.poll_recv(cx))
            .map(|chunk| Ok(v1::ReadSnapshotResponse { chunk, ..Default::default() }));
        let error = futures::stream::once(task).filter_map(|ended| {
            let error = match ended {
                Ok(Ok(())) => None,
                Ok(Err(status)) => Some(status),
                Err(_) => Some(CoreStopped.into()),
            };
            std::future::ready(error.map(Err))
        });
        let responses = futures::stream::iter([Ok(description)]).chain(chunks).chain(error);
        Ok(Response::new(responses.boxed()))
    }

    async fn read_log(&self, request: Request<v1::ReadLogRequest>) -> Result<Response<v1::ReadLogResponse>, Status> {
        let operations = self.ingress.authorize(request.metadata()).await?;
        self.ingress.for_admin()?;
        let _permit = acquire_read_permit(&self.ingress, operations, request.metadata()).await?;
        operations.committed_blocks(Height::new(request.get_ref().after)).await.map(Response::new)
    }
}

/// Waits until an authorized call may read a page of blocks. One page at a time bounds both the memory and the time
/// that the core thread spends on reading.
pub(super) async fn acquire_read_permit<'a>(
    ingress: &'a Ingress,
    operations: &dyn Operations,
    metadata: &MetadataMap,
) -> Result<SemaphorePermit<'a>, Status> {
    hold_blocks(operations, metadata)?;
    let permit = ingress.block_reads.acquire().await.expect("the semaphore is never closed");
    if ingress.capacity.budget.is_short(Pool::Responses) {
        return Err(Exhausted.into());
    }
    Ok(permit)
}

/// Passes on the [`HOLD_BLOCKS`] of an authorized call.
fn hold_blocks(operations: &dyn Operations, metadata: &MetadataMap) -> Result<(), Status> {
    let Some(value) = metadata.get(HOLD_BLOCKS) else { return Ok(()) };
    let words = value.to_str().unwrap_or_default().split(' ');
    let numbers: Option<Vec<u64>> = words.map(|word| word.parse().ok()).collect();
    let Some(&[reader, height, seconds]) = numbers.as_deref() else {
        return Err(Status::invalid_argument(format!("{HOLD_BLOCKS} must be three numbers")));
    };
    operations.hold_blocks(reader, Height::new(height), seconds)
}

/// The task of one `ReadSnapshot` call.
struct Reader {
    ingress: Arc<Ingress>,
    pin: Box<dyn PinnedSnapshot>,
    chunks: mpsc::Sender<Bytes>,
}

impl Reader {
    async fn run(self, requests: Streaming<v1::ReadSnapshotRequest>) -> Result<(), Status> {
        tokio::select! {
            result = self.serve(requests) => result,
            () = self.chunks.closed() => Ok(()),
            () = self.ingress.reached(Stage::Draining) => Err(CoreStopped.into()),
        }
    }

    async fn serve(&self, mut requests: Streaming<v1::ReadSnapshotRequest>) -> Result<(), Status> {
        let mut next_read = Instant::now();
        while let Some(request) = next(&mut requests).await? {
            for digest in request.chunks {
                sleep_until(next_read).await;
                let began = Instant::now();
                let chunk = self.pin.read(&digest).await?;
                let time_at_rate_limit = Duration::from_secs_f64(chunk.len() as f64 / f64::from(BYTES_PER_SECOND));
                next_read = began + time_at_rate_limit;
                self.chunks.send_timeout(chunk, IDLE_TIMEOUT).await.map_err(|_| idle())?;
            }
        }
        Ok(())
    }
}

async fn next(requests: &mut Streaming<v1::ReadSnapshotRequest>) -> Result<Option<v1::ReadSnapshotRequest>, Status> {
    timeout(IDLE_TIMEOUT, requests.message()).await.map_err(|_| idle())?
}

fn idle() -> Status {
    Status::deadline_exceeded(format!("the call was idle for {IDLE_TIMEOUT:?}"))
}
