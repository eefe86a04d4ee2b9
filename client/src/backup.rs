//! Reads the agreed snapshot and the committed blocks of one replica, for backups.

use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, stream};
use lockstep_proof::{Encoding, Signature};
use lockstep_types::{Block, Digest, Genesis, Height};
use lockstep_wire::v1::backup_client::BackupClient;
use lockstep_wire::{limits, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Streaming};

use crate::{AdminClient, AdminError};

/// The default time to wait for a manifest, a chunk or a page of blocks.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of chunks that are requested ahead of their use.
const WINDOW: usize = 8;

/// A page of committed blocks, as one replica reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogPage {
    /// About a megabyte of blocks. Empty if the requested height is below `base` or not below `committed`.
    pub blocks: Vec<Block>,
    /// The height up to which the replica's log is compacted.
    pub base: Height,
    /// The last height that the replica knows to be committed.
    pub committed: Height,
}

/// An open snapshot. The replica keeps its chunks until the reader is dropped or has been idle for a minute.
#[derive(Debug)]
pub struct SnapshotReader {
    replica: AdminClient,
    genesis: Genesis,
    manifest: Bytes,
    endorsement: Option<Signature>,
    requests: mpsc::UnboundedSender<v1::ReadSnapshotRequest>,
    responses: Streaming<v1::ReadSnapshotResponse>,
}

impl AdminClient {
    /// Opens the replica's newest agreed snapshot. The call needs the admin token or the admin role.
    ///
    /// # Errors
    /// See [`AdminError`]. The code is `FailedPrecondition` if that snapshot is below `min_height`, and `Unimplemented`
    /// if the replica runs a release without backups.
    pub async fn read_snapshot(&self, min_height: Height) -> Result<SnapshotReader, AdminError> {
        self.open_snapshot(min_height, false).await
    }

    /// Like [`Self::read_snapshot`], but prefers the oldest agreed snapshot that is not below `min_height`.
    ///
    /// # Errors
    /// As for [`Self::read_snapshot`].
    pub async fn read_oldest_snapshot(&self, min_height: Height) -> Result<SnapshotReader, AdminError> {
        self.open_snapshot(min_height, true).await
    }

    async fn open_snapshot(&self, min_height: Height, oldest: bool) -> Result<SnapshotReader, AdminError> {
        let (requests, queue) = mpsc::unbounded_channel();
        let _ = requests.send(v1::ReadSnapshotRequest { min_height: min_height.get(), chunks: Vec::new(), oldest });
        let request = self.authorized(UnboundedReceiverStream::new(queue));
        let mut responses = self.call(READ_TIMEOUT, self.backup().read_snapshot(request)).await?;
        let v1::ReadSnapshotResponse { genesis, manifest, endorsement, .. } =
            self.next_response(&mut responses).await?;
        let genesis = Genesis::decode(genesis).map_err(|error| self.other(format!("invalid response: {error}")))?;
        let endorsement = Signature::decode(endorsement).ok();
        Ok(SnapshotReader { replica: self.clone(), genesis, manifest, endorsement, requests, responses })
    }

    /// Returns the next retained committed blocks above `after`. The caller must check their hash links. The call needs
    /// the admin token or the admin role.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn read_log(&self, after: Height) -> Result<LogPage, AdminError> {
        let request = self.authorized(v1::ReadLogRequest { after: after.get() });
        let page = self.call(READ_TIMEOUT, self.backup().read_log(request)).await?;
        let blocks = page.blocks.into_iter().map(Block::decode).collect::<Result<_, _>>();
        let blocks = blocks.map_err(|error| self.other(format!("invalid response: {error}")))?;
        Ok(LogPage { blocks, base: Height::new(page.base), committed: Height::new(page.committed) })
    }

    fn backup(&self) -> BackupClient<Channel> {
        BackupClient::new(self.channel.clone()).max_decoding_message_size(limits::FRAME_BYTES_MAX)
    }

    async fn next_response(
        &self,
        responses: &mut Streaming<v1::ReadSnapshotResponse>,
    ) -> Result<v1::ReadSnapshotResponse, AdminError> {
        let response = self.call(READ_TIMEOUT, async { responses.message().await.map(Response::new) }).await?;
        response.ok_or_else(|| self.other("it ended the call early".to_owned()))
    }
}

impl SnapshotReader {
    /// Returns the address of the replica.
    pub fn address(&self) -> &str {
        self.replica.address()
    }

    /// Returns the genesis that the replica reported.
    pub fn genesis(&self) -> &Genesis {
        &self.genesis
    }

    /// Returns the canonical encoding of the snapshot's manifest. For a state of more than about 15 GiB, this is only
    /// the root, which names *sheets*. [`Self::chunk`] reads those.
    pub fn manifest(&self) -> &Bytes {
        &self.manifest
    }

    /// Returns a Byzantine replica's signature on the manifest. It is not verified.
    pub fn endorsement(&self) -> Option<Signature> {
        self.endorsement
    }

    /// Returns one chunk, or a sheet of the manifest.
    ///
    /// # Errors
    /// See [`AdminError`]. The reader is then of no further use.
    pub async fn chunk(&mut self, digest: Digest) -> Result<Bytes, AdminError> {
        self.request(digest);
        self.receive(digest).await
    }

    /// Returns these chunks in order. Each one is checked against its digest. The stream ends after an error.
    pub fn chunks(self, digests: Vec<Digest>) -> impl Stream<Item = Result<(Digest, Bytes), AdminError>> {
        for digest in digests.iter().take(WINDOW) {
            self.request(*digest);
        }
        stream::try_unfold((self, digests.into_iter()), |(mut reader, mut digests)| async move {
            // Request one more chunk for each one that is read, so that the window stays full.
            let ahead = digests.as_slice().get(WINDOW).copied();
            let Some(digest) = digests.next() else { return Ok(None) };
            if let Some(ahead) = ahead {
                reader.request(ahead);
            }
            let chunk = reader.receive(digest).await?;
            Ok(Some(((digest, chunk), (reader, digests))))
        })
    }

    /// Returns the reply to the oldest open request, which must be for this digest.
    async fn receive(&mut self, digest: Digest) -> Result<Bytes, AdminError> {
        let chunk = self.replica.next_response(&mut self.responses).await?.chunk;
        if Digest::of(&chunk) != digest {
            return Err(self.replica.other(format!("it sent other data for chunk {}", digest.to_hex())));
        }
        Ok(chunk)
    }

    fn request(&self, digest: Digest) {
        let chunks = vec![Bytes::copy_from_slice(digest.as_bytes())];
        // If the call has ended, the next response has the reason.
        let _ = self.requests.send(v1::ReadSnapshotRequest { chunks, ..Default::default() });
    }
}
