//! `KV.RangeStream`. The next chunk is read only when the client has taken the previous one.

use futures::{StreamExt, stream};
use lockstep_etcd::limits::REQUEST_BYTES_MAX;
use lockstep_etcd::{Budget, Error, Operation, RangeStream, View, pb};
use lockstep_tls::Role;
use tonic::Status;

use super::methods::{decode, encode};
use super::{Call, Messages};

impl Call {
    pub(super) async fn range_stream(self, mut requests: Messages) -> Result<Messages, Status> {
        let message = requests.next().await.ok_or_else(|| Status::internal("the call has no request message"))??;
        if message.len() > REQUEST_BYTES_MAX {
            return Err(Error::RequestTooLarge.into());
        }
        let request: pb::RangeRequest = decode(message)?;
        lockstep_etcd::validate(&Operation::RequestRange(request.clone()), 0)?;
        let range = RangeStream::new(request.clone())?;

        if !request.serializable {
            self.barrier().await?;
        }
        // The caller is checked against a state that can be read.
        self.api.head().await?;
        self.permit(|rights| rights.check_range(Role::Read, &request.key, &request.range_end)).await?;

        let chunks = stream::try_unfold(Some(range), move |range| {
            let call = self.clone();
            async move {
                let Some(range) = range else { return Ok::<_, Status>(None) };
                let read = move |view: View<'_>, budget: &mut Budget| range.next_chunk(view, budget);
                let (mut chunk, rest) = call.read_state(read).await??;
                chunk.header = chunk.header.and_then(|header| call.api.header(header.revision));
                Ok(Some((encode(&pb::RangeStreamResponse { range_response: Some(chunk) }), rest)))
            }
        });
        Ok(chunks.boxed())
    }
}
