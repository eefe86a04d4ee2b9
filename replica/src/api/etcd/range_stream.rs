//! `KV.RangeStream`. The next chunk is read only when the client has taken the previous one.

use std::sync::Arc;

use futures::{StreamExt, stream};
use lockstep_etcd::limits::{KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use lockstep_etcd::{Error, Operation, RangeStream, pb};
use tonic::Status;

use super::methods::{decode, encode};
use super::{Call, Messages};

impl Call {
    pub(super) async fn range_stream(self, mut requests: Messages) -> Result<Messages, Status> {
        let message = requests.next().await.ok_or_else(|| Status::internal("the call has no request message"))??;
        if message.len() > REQUEST_BYTES_MAX {
            return Err(Error::RequestTooLarge.into());
        }
        // The stream holds the request, and the first key of its next chunk.
        let charge = self.account.charge(message.len() + KEY_BYTES_MAX)?;
        let request: pb::RangeRequest = decode(message)?;
        lockstep_etcd::validate(&Operation::RequestRange(request.clone()))?;
        let range = RangeStream::new(request.clone())?;
        self.access.check_etcd_read(&request.key, &request.range_end)?;
        if !request.serializable {
            self.barrier().await?;
        }
        let chunks = stream::try_unfold((Some(range), charge), move |(range, charge)| {
            let api = Arc::clone(&self.api);
            async move {
                let Some(range) = range else { return Ok::<_, Status>(None) };
                // Without room, a stream would fail after it has delivered a part of its range.
                let _turn = api.watch_memory.turn().await;
                let (mut chunk, rest) = api.read(move |view, budget| range.next_chunk(view, budget)).await??;
                chunk.header = chunk.header.and_then(|header| api.header(header.revision));
                Ok(Some((encode(&pb::RangeStreamResponse { range_response: Some(chunk) }), (rest, charge))))
            }
        });
        Ok(chunks.boxed())
    }
}
