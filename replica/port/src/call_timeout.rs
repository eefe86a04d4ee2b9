//! Enforcement of the `grpc-timeout` header. A call fails with `DEADLINE_EXCEEDED` when its timeout expires, whatever
//! it is waiting for.
//!
//! tonic enforces the header too, but with `CANCELLED`, which suggests that the caller gave up. This timeout fires
//! slightly earlier, so that its status reaches the caller in time. It is separate from the request deadlines that the
//! engine checks ten times per second.

use std::convert::Infallible;
use std::future::Future;
use std::time::Duration;

use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};

use crate::metadata::{grpc_timeout, request_id, with_request_id};

/// The time reserved for the response to reach the caller. It is capped at a tenth of the timeout.
const RESPONSE_MARGIN: Duration = Duration::from_millis(10);

/// The timeout of one call.
pub(crate) struct CallTimeout {
    /// The time within which the response must be sent.
    within: Duration,
    /// The caller's request id.
    id: Option<String>,
}

impl CallTimeout {
    /// Reads the timeout from a call's headers. Returns `None` if there is none.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let given = grpc_timeout(headers)?;
        let within = given - RESPONSE_MARGIN.min(given / 10);
        Some(CallTimeout { within, id: request_id(headers).map(str::to_owned) })
    }

    /// Wraps a response future so that it yields `DEADLINE_EXCEEDED` on timeout. The timer starts immediately.
    pub fn wait(
        self,
        answer: impl Future<Output = Result<Response<Body>, Infallible>>,
    ) -> impl Future<Output = Result<Response<Body>, Infallible>> {
        let answer = timeout(self.within, answer);
        async move {
            answer.await.unwrap_or_else(|_| {
                let message = "timed out; the request may still be executed";
                Ok(with_request_id(self.id.as_deref(), Status::deadline_exceeded(message)).into_http())
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(of: &[(&'static str, &'static str)]) -> HeaderMap {
        of.iter().map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value"))).collect()
    }

    #[tokio::test]
    async fn timeout_returns_deadline_exceeded_with_request_id() {
        let headers = headers(&[("grpc-timeout", "50m"), ("x-request-id", "order-17")]);
        let call_timeout = CallTimeout::of(&headers).expect("a timeout is set");
        assert_eq!(call_timeout.within, Duration::from_millis(45), "tonic would cancel the call at 50 ms");
        let Ok(response) = call_timeout.wait(std::future::pending()).await;
        let status = Status::from_header_map(response.headers()).expect("a status");
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
        assert_eq!(response.headers().get("x-request-id").expect("the id is echoed"), "order-17");
    }

    #[tokio::test]
    async fn timely_or_untimed_call_is_unaffected() {
        let answer = async { Ok(Response::new(Body::empty())) };
        let Ok(response) = CallTimeout::of(&headers(&[("grpc-timeout", "5m")])).expect("a timeout").wait(answer).await;
        assert!(Status::from_header_map(response.headers()).is_none(), "the headers carry no status");
        assert!(CallTimeout::of(&headers(&[])).is_none());
    }
}
