//! Reads the certified history of a Byzantine service from one replica. The caller verifies it.

use bytes::Bytes;
use lockstep_proof::{CertifiedBlock, Encoding, EpochChange};
use lockstep_types::{Epoch, Height};
use lockstep_wire::v1::byzantine_client::ByzantineClient;
use lockstep_wire::{limits, v1};
use tonic::transport::Channel;

use crate::{ADMIN_TIMEOUT, AdminClient, AdminError};

/// A page of blocks, as one replica reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocks {
    /// About a megabyte of consecutive blocks. Empty if the requested height is below `base` or not below `head`.
    pub blocks: Vec<CertifiedBlock>,
    /// The height up to which the replica's log is compacted.
    pub base: Height,
    /// The last decided height.
    pub head: Height,
}

impl AdminClient {
    /// Returns up to 256 membership changes, starting with the one that ended `epoch`. They are not verified; see
    /// [`History::extend`](lockstep_proof::History::extend).
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn epochs(&self, epoch: Epoch) -> Result<Vec<EpochChange>, AdminError> {
        let mut client = self.byzantine();
        let response = self.call(ADMIN_TIMEOUT, client.get_epochs(v1::GetEpochsRequest { epoch: epoch.get() })).await?;
        self.decode_all(response.changes)
    }

    /// Returns the next retained blocks above `after`, with their certificates. They are not verified. The call needs
    /// the admin token.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn blocks(&self, after: Height) -> Result<Blocks, AdminError> {
        let mut client = self.byzantine();
        let request = self.authorized(v1::GetBlocksRequest { after: after.get() });
        let v1::GetBlocksResponse { blocks, base, head } = self.call(ADMIN_TIMEOUT, client.get_blocks(request)).await?;
        Ok(Blocks { blocks: self.decode_all(blocks)?, base: Height::new(base), head: Height::new(head) })
    }

    fn byzantine(&self) -> ByzantineClient<Channel> {
        ByzantineClient::new(self.channel.clone()).max_decoding_message_size(limits::FRAME_BYTES_MAX)
    }

    fn decode_all<T: Encoding>(&self, values: Vec<Bytes>) -> Result<Vec<T>, AdminError> {
        let values = values.into_iter().map(T::decode);
        values.collect::<Result<_, _>>().map_err(|error| self.other(format!("invalid response: {error}")))
    }
}
