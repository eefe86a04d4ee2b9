//! Serves etcd's methods over gRPC.

use std::sync::Arc;

use futures::{StreamExt, stream};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::codegen::http::request::Parts;

use super::{Call, EtcdApi, is_stream};
use crate::budget::Account;
use crate::client_port::Resumable;
use crate::clients::encoded_response;
use crate::messages::Messages;

/// The size limit of a message. It exceeds that of a request, so that most large requests get etcd's own error.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4 << 20;

impl EtcdApi {
    /// Serves a call that the caller's certificate admits.
    pub async fn serve_grpc(
        self: &Arc<Self>,
        request: Parts,
        mut requests: Messages,
        account: &Account,
    ) -> Result<Response<Body>, Status> {
        let (call, path) = (Call::new(self, &request.headers, &request.extensions, account), request.uri.path());
        if is_stream(path) {
            let requests = stream::try_unfold(requests, |mut requests| async move {
                Ok(requests.next().await?.map(|message| (message.bytes(), requests)))
            });
            let mut response = encoded_response(Box::pin(call.stream(path, requests.boxed())).await?);
            if path == "/etcdserverpb.Watch/Watch" {
                response.extensions_mut().insert(Resumable);
            }
            return Ok(response);
        }
        // The message holds its charge until the call has its response.
        let message = requests.next().await?.ok_or_else(|| Status::internal("the call has no request message"))?;
        let response = call.unary(path, message.bytes()).await?;
        Ok(encoded_response(stream::iter([Ok(response)]).boxed()))
    }
}
