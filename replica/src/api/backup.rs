//! The backup service: streams the chunks of an agreed snapshot, and returns pages of committed blocks.
//!
//! Each snapshot reader has a task that owns the snapshot's pin. The task reads one chunk ahead of the client, on a
//! blocking thread and at a limited rate. It ends when the client neither requests nor reads for a while, so a client
//! that hangs cannot keep old chunks on the disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use lockstep_engine::{BackupRefusal, SnapshotPin};
use lockstep_proof::{Encoding, endorse};
use lockstep_types::{Digest, Height};
use lockstep_wire::limits::HOLD_BLOCKS;
use lockstep_wire::v1;
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::ingress::Ingress;
use crate::net::budget::{Exhausted, Pool};
use crate::net::framing;
use crate::runtime::core::CoreStopped;
use crate::runtime::process::{Running, Stage};
use crate::threads::blocking;

/// The size limit of a request, which has room for about 1,900 digests.
pub(crate) const BACKUP_REQUEST_BYTES_MAX: usize = 64 << 10;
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
        self.ingress.token.authorize(&metadata).await?;
        let running = self.ingress.for_admin()?;
        let first = next(&mut requests).await?.ok_or_else(|| Status::invalid_argument("the call has no request"))?;
        let pin = running.core.pin(Height::new(first.min_height), first.oldest).await?.map_err(refused)?;
        let (genesis, manifest) = (running.genesis.encode().into(), pin.manifest().encode());
        let signature =
            self.ingress.process.key.get().map(|key| endorse(running.genesis.service, &**key, Digest::of(&manifest)));
        let endorsement = signature.map(|signature| signature.encode()).unwrap_or_default();
        let description = v1::ReadSnapshotResponse { genesis, manifest, endorsement, chunk: Bytes::new() };

        let (chunks, mut queue) = mpsc::channel(1);
        let reader = Reader { ingress: Arc::clone(&self.ingress), pin, chunks };
        let task = tokio::spawn(reader.run(requests));
        let chunks = futures::stream::poll_fn(move |cx| queue.poll_recv(cx))
            .map(|chunk| Ok(v1::ReadSnapshotResponse { chunk, ..Default::default() }));
        let error = futures::stream::once(task)
            .filter_map(|ended| std::future::ready(ended.unwrap_or_else(|_| Err(CoreStopped.into())).err().map(Err)));
        Ok(Response::new(futures::stream::iter([Ok(description)]).chain(chunks).chain(error).boxed()))
    }

    async fn read_log(&self, request: Request<v1::ReadLogRequest>) -> Result<Response<v1::ReadLogResponse>, Status> {
        self.ingress.token.authorize(request.metadata()).await?;
        let running = self.ingress.for_admin()?;
        let _turn = turn_to_read(&self.ingress, running, request.metadata()).await?;
        let page = running.core.committed(Height::new(request.get_ref().after)).await?.map_err(refused)?;
        let blocks = page.blocks.iter().map(|block| block.encode_parts().concat().into()).collect();
        Ok(Response::new(v1::ReadLogResponse { blocks, base: page.base.get(), committed: page.committed.get() }))
    }
}

/// Waits until an authorized call may read a page of blocks. One page at a time bounds both the memory and the time
/// that the core thread spends on reading.
pub(super) async fn turn_to_read<'a>(
    ingress: &'a Ingress,
    running: &Running,
    metadata: &MetadataMap,
) -> Result<SemaphorePermit<'a>, Status> {
    hold_blocks(running, metadata)?;
    let turn = ingress.block_reads.acquire().await.expect("the semaphore is never closed");
    if ingress.budget.is_short(Pool::Responses) { Err(Exhausted.into()) } else { Ok(turn) }
}

/// Passes on the [`HOLD_BLOCKS`] of an authorized call.
fn hold_blocks(running: &Running, metadata: &MetadataMap) -> Result<(), Status> {
    let Some(value) = metadata.get(HOLD_BLOCKS) else { return Ok(()) };
    let numbers: Option<Vec<u64>> = value.to_str().unwrap_or_default().split(' ').map(|it| it.parse().ok()).collect();
    let Some(&[reader, height, seconds]) = numbers.as_deref() else {
        return Err(Status::invalid_argument(format!("{HOLD_BLOCKS} must be three numbers")));
    };
    Ok(running.core.hold(reader, Height::new(height), seconds)?)
}

/// The task of one `ReadSnapshot` call.
struct Reader {
    ingress: Arc<Ingress>,
    pin: SnapshotPin,
    chunks: mpsc::Sender<Bytes>,
}

impl Reader {
    async fn run(self, requests: Streaming<v1::ReadSnapshotRequest>) -> Result<(), Status> {
        tokio::select! {
            result = self.serve(requests) => result,
            () = self.chunks.closed() => Ok(()),
            () = self.ingress.process.reached(Stage::Draining) => Err(CoreStopped.into()),
        }
    }

    async fn serve(&self, mut requests: Streaming<v1::ReadSnapshotRequest>) -> Result<(), Status> {
        let mut next_read = Instant::now();
        while let Some(request) = next(&mut requests).await? {
            for digest in request.chunks {
                sleep_until(next_read).await;
                let began = Instant::now();
                let chunk = self.read(&digest).await?;
                next_read = began + Duration::from_secs_f64(chunk.len() as f64 / f64::from(BYTES_PER_SECOND));
                self.chunks.send_timeout(chunk, IDLE_TIMEOUT).await.map_err(|_| idle())?;
            }
        }
        Ok(())
    }

    async fn read(&self, digest: &[u8]) -> Result<Bytes, Status> {
        let digest = digest.try_into().ok().map(Digest::from_bytes).filter(|digest| self.pin.has(*digest));
        let digest = digest.ok_or_else(|| Status::invalid_argument("the snapshot has no chunk with this digest"))?;
        let (pin, disk) = (self.pin.clone(), Arc::clone(&self.ingress.process.disk));
        let read = blocking(move || pin.read(&*disk, digest)).await;
        if self.pin.is_revoked() {
            return Err(Status::aborted(
                "this replica released the snapshot, because its disk is nearly full or its state is in doubt",
            ));
        }
        read.map_err(|error| {
            let status = Status::data_loss(error.to_string());
            if let Some(running) = self.ingress.process.running() {
                running.core.repair(digest, error);
            }
            status
        })
    }
}

async fn next(requests: &mut Streaming<v1::ReadSnapshotRequest>) -> Result<Option<v1::ReadSnapshotRequest>, Status> {
    timeout(IDLE_TIMEOUT, requests.message()).await.map_err(|_| idle())?
}

fn idle() -> Status {
    Status::deadline_exceeded(format!("the call was idle for {IDLE_TIMEOUT:?}"))
}

fn refused(refusal: BackupRefusal) -> Status {
    match refusal {
        BackupRefusal::Diverged => Status::unavailable(refusal.to_string()),
        BackupRefusal::NoSnapshot(_) => Status::failed_precondition(refusal.to_string()),
        BackupRefusal::Busy => Status::resource_exhausted(refusal.to_string()),
    }
}
