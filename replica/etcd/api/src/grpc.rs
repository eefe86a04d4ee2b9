//! Serves etcd's methods over gRPC.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use lockstep_replica_net::budget::Account;
use lockstep_replica_net::framing::{encoded_response, piecewise_response};
use lockstep_replica_net::messages::Messages;
use lockstep_replica_port::Resumable;
use lockstep_replica_port::etcd::is_stream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Response, Uri};

use super::methods::Reply;
use super::tally::Tally;
use super::{Call, EtcdApi};

impl EtcdApi {
    /// Serves a call that the caller's certificate admits. The future keeps as little as it can, because a thousand of
    /// them must fit in the CPU cache.
    pub fn serve_grpc(
        self: &Arc<Self>,
        request: Parts,
        mut requests: Messages,
        account: &Account,
    ) -> BoxFuture<'static, Result<Response<Body>, Status>> {
        let mut tally = Tally::start(self, request.uri.path(), &request.headers);
        let call = Call::new(self, &request.headers, &request.extensions, account);
        let uri = request.uri;
        if is_stream(uri.path()) {
            return Box::pin(serve_stream(call, tally, uri, requests));
        }
        Box::pin(async move {
            // The message holds its charge until the call has its response.
            let message = requests
                .next()
                .await
                .and_then(|message| message.ok_or_else(|| Status::internal("the call has no request message")))
                .inspect_err(|status| tally.fail(status))?;
            let bytes = message.bytes();
            let _charge = call.unless_waiting(message.charge);
            let reply = call.unary(uri.path(), tally.request(bytes)).await;
            let Reply { first, rest } = tally.reply(reply)?;
            Ok(match rest {
                None => encoded_response(stream::iter([Ok(first)]).boxed()),
                Some((bytes, pieces)) => piecewise_response(&first, bytes, pieces),
            })
        })
    }
}

async fn serve_stream(call: Call, tally: Tally, uri: Uri, requests: Messages) -> Result<Response<Body>, Status> {
    let requests = stream::try_unfold(requests, |mut requests| async move {
        Ok(requests.next().await?.map(|message| (message.bytes(), requests)))
    });
    let responses = tally.stream(call, uri.path(), requests.boxed()).await?;
    let mut response = encoded_response(responses);
    if uri.path() == "/etcdserverpb.Watch/Watch" {
        response.extensions_mut().insert(Resumable);
    }
    Ok(response)
}
