//! Reads the body of an HTTP request within the client port's limits on size, memory and time.

use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, EXPECT};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures::StreamExt;
use http_body_util::BodyExt;
use lockstep_replica_ingress::call::CallError;
use lockstep_replica_net::budget::{Account, Charge, Exhausted, Pool, ReceiveRate};
use lockstep_replica_net::messages::RECEIVE_TIMEOUT;
use lockstep_replica_port::http::ApiError;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_wire::limits::FRAME_BYTES_MAX;
use tokio::time::timeout;
use tonic::Code;
use tonic::body::Body;

/// Returns the body and its charge.
pub(super) async fn read(headers: &HeaderMap, body: Body, account: &Account) -> Result<(Bytes, Charge), ApiError> {
    if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
        let message = "request bodies cannot be compressed; send the request without Content-Encoding";
        return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "invalid_request", message));
    }
    let declared = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
    // A client that expects `100 Continue` has not sent its body yet, so there is nothing to discard.
    let worth_reading = if headers.contains_key(EXPECT) { REQUEST_BYTES_MAX } else { FRAME_BYTES_MAX };
    if declared.is_some_and(|length| length > worth_reading) {
        return Err(too_large());
    }

    let reserved_bytes = declared.unwrap_or(0).min(REQUEST_BYTES_MAX);
    let charge = account.wait(Pool::Messages, reserved_bytes).await?;
    match timeout(RECEIVE_TIMEOUT, collect(body, charge)).await {
        Ok(collected) => collected,
        Err(_) => {
            let message = format!("the request body did not arrive within {RECEIVE_TIMEOUT:?}");
            Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "request_timeout", message))
        }
    }
}

/// Reads a body, and grows its charge with the buffer. The rest of a refused body is read and discarded.
async fn collect(body: Body, mut charge: Charge) -> Result<(Bytes, Charge), ApiError> {
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::with_capacity(charge.bytes());
    let mut length = 0;
    let mut rate = ReceiveRate::of(&charge);
    let error = loop {
        let Some(chunk) = rate.receive(chunks.next()).await? else { return Ok((bytes.into(), charge)) };
        let chunk = chunk.map_err(|status| match status.code() {
            Code::ResourceExhausted => Exhausted.into(),
            _ => ApiError::invalid("the request body is incomplete or malformed"),
        })?;
        length += chunk.len();
        rate.count(chunk.len());
        if length > REQUEST_BYTES_MAX {
            break too_large();
        }
        bytes.extend_from_slice(&chunk);
        if charge.grow(bytes.capacity()).await.is_err() {
            break Exhausted.into();
        }
    };

    drop((bytes, charge));
    // Many clients read the response only after they have sent the whole body. Closing the connection before that would
    // show them a reset in place of the error.
    while length <= FRAME_BYTES_MAX
        && let Some(Ok(chunk)) = chunks.next().await
    {
        length += chunk.len();
    }
    Err(error)
}

fn too_large() -> ApiError {
    ApiError::of_query(CallError::TooLarge)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use futures::stream;

    use super::*;
    use lockstep_replica_net::budget::Budget;

    /// Returns the error code for a body that sends this many bytes and then stalls, or ends if `ends` is set.
    async fn error_code(bytes: usize, ends: bool, all: &Arc<Budget>) -> String {
        let chunks = stream::iter([Ok::<_, Infallible>(vec![0; bytes])]);
        let chunks = if ends { chunks.boxed() } else { chunks.chain(stream::pending()).boxed() };
        let body = Body::new(axum::body::Body::from_stream(chunks));
        let error = read(&HeaderMap::new(), body, &Account::new(all)).await.expect_err("the body is refused");
        error.json()["code"].as_str().expect("a code").to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_or_excess_body_is_refused_and_releases_its_share() {
        let all = Budget::new(|_| 600_000);
        assert_eq!(error_code(1, false, &all).await, "request_timeout");
        assert_eq!(error_code(400_000, false, &all).await, "request_timeout");
        assert_eq!(error_code(600_000, false, &all).await, "overloaded");
        assert_eq!(error_code(REQUEST_BYTES_MAX + 1, true, &all).await, "request_too_large");
        assert_eq!(all.total_used(), 0);
    }
}
