//! Measures one call for the `grpc_server_*` metrics. As in etcd, they include the calls of the JSON gateway.

use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use lockstep_etcd::pb::FILE_DESCRIPTOR_SET;
use lockstep_replica_port::metadata::grpc_timeout;
use prost::Message;
use prost_reflect::prost_types::FileDescriptorSet;
use tonic::codegen::http::HeaderMap;
use tonic::{Code, Status};

use super::methods::Reply;
use super::{Call, EtcdApi, Messages};
use crate::calls::{Calls, Method};

/// A call that is dropped this close to its deadline has timed out. The client and the replica both give up early.
const DEADLINE_SLACK: Duration = Duration::from_millis(20);

/// Returns counters for all of etcd's methods.
pub(super) fn methods() -> Calls {
    let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("the generated descriptors are valid").file;
    let mut methods = Vec::new();
    for file in &files {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            // Each call searches the list from its start, so the frequent methods go first.
            let at = if service.name() == "KV" { 0 } else { methods.len() };
            let own = service.method.iter().map(|method| {
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (true, true) => "bidi_stream",
                    (false, true) => "server_stream",
                    (_, false) => "unary",
                };
                Arc::new(Method::new(&name, method.name(), kind))
            });
            methods.splice(at..at, own);
        }
    }
    Calls(methods)
}

/// A call in progress. Dropping it counts the call's end, which is a cancellation unless it has seen another.
pub(super) struct Tally {
    /// `None` if etcd has no such method.
    method: Option<Arc<Method>>,
    started: Instant,
    /// The client's timeout, or the highest value if it has none.
    timeout_ms: u32,
    code: Option<Code>,
}

impl Tally {
    pub fn start(api: &EtcdApi, path: &str, headers: &HeaderMap) -> Self {
        let timeout_ms =
            grpc_timeout(headers).and_then(|timeout| timeout.as_millis().try_into().ok()).unwrap_or(u32::MAX);
        Tally { method: api.calls.start(path), started: Instant::now(), timeout_ms, code: None }
    }

    /// Notes the error that ends the call.
    pub fn fail(&mut self, status: &Status) {
        self.code = Some(status.code());
    }

    /// Notes the request of a unary call.
    pub fn request(&self, request: Bytes) -> Bytes {
        if let Some(method) = &self.method {
            method.received.count(request.len());
        }
        request
    }

    /// Notes the result of a unary call.
    pub fn reply(&mut self, reply: Result<Reply, Status>) -> Result<Reply, Status> {
        self.code = Some(reply.as_ref().map_or_else(Status::code, |_| Code::Ok));
        if let (Ok(Reply { first, rest }), Some(method)) = (&reply, &self.method) {
            let rest_bytes = rest.as_ref().map_or(0, |(bytes, _)| *bytes);
            method.sent.count(first.len() + rest_bytes);
        }
        reply
    }

    /// Serves a stream. The call lasts until its responses are dropped.
    pub async fn stream(mut self, call: Call, path: &str, requests: Messages) -> Result<Messages, Status> {
        let Some(method) = self.method.clone() else { return call.stream(path, requests).await };
        let requests = requests.inspect_ok(move |request| method.received.count(request.len())).boxed();
        let mut responses = call.stream(path, requests).await.inspect_err(|status| self.fail(status))?;
        let counted = stream::poll_fn(move |cx| {
            let response = ready!(responses.poll_next_unpin(cx));
            self.response(response.as_ref());
            Poll::Ready(response)
        });
        Ok(counted.boxed())
    }

    /// Notes the next item of a stream of responses. Its end counts as success, unless an error came before.
    fn response(&mut self, response: Option<&Result<Bytes, Status>>) {
        match response {
            Some(Ok(message)) => {
                if let Some(method) = &self.method {
                    method.sent.count(message.len());
                }
            }
            Some(Err(status)) => self.fail(status),
            None => self.code = self.code.or(Some(Code::Ok)),
        }
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        let Some(method) = &self.method else { return };
        let took = self.started.elapsed();
        let code = match self.code {
            Some(code) => code,
            None if took + DEADLINE_SLACK >= Duration::from_millis(self.timeout_ms.into()) => Code::DeadlineExceeded,
            None => Code::Cancelled,
        };
        method.observe_end(code, took);
    }
}
