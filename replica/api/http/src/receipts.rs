//! The `Lockstep-Receipt` header, and the responses of a gateway that carry a receipt (`docs/reference/receipts.md`).

use axum::http::{HeaderMap, HeaderName, Response, StatusCode};
use bytes::Bytes;
use lockstep_client::SavedReceipt;
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_port::http::{ApiError, insert_bytes, json_response};
use serde_json::{Value, json};
use tonic::body::Body;

static HEADER: HeaderName = HeaderName::from_static("lockstep-receipt");

/// Returns a backend that keeps the receipt, if the request asks for one.
pub(super) fn backend(headers: &HeaderMap, backend: &Backend) -> Result<Option<Backend>, ApiError> {
    match headers.get(&HEADER).map(|value| value.as_bytes()) {
        None | Some(b"false") => Ok(None),
        Some(b"true") => backend.keeping_receipts().map(Some).ok_or_else(|| {
            ApiError::invalid("only the gateway of a service with the Byzantine fault model returns receipts")
        }),
        Some(_) => Err(ApiError::invalid("Lockstep-Receipt must be true or false")),
    }
}

pub(super) fn response(result: Result<Bytes, ApiError>, receipt: Option<SavedReceipt>) -> Response<Body> {
    let receipt = receipt.map(|receipt| receipt.to_json().parse::<Value>().expect("a receipt is JSON"));
    match (result, receipt) {
        (Ok(reply), receipt) => {
            let mut object = json!({ "receipt": receipt });
            insert_bytes(&mut object, "reply", &reply);
            json_response(StatusCode::OK, &object)
        }
        (Err(error), Some(receipt)) if error.is_final() => error.with("receipt", receipt).into_response(),
        (Err(error), _) => error.into_response(),
    }
}
