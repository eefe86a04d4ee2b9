//! Creates clients for the API server whose requests have a timeout.
//!
//! kube sets none. It also speaks HTTP/1 without keepalives, so a request on a connection that has died silently would
//! never end, and its service would never be reconciled again.

use std::time::Duration;

use http::{Request, Response};
use kube::Client;
use kube::client::Body;

/// The time within which a request must complete, including kube's retries.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a client that fails each request that takes longer than `limit`.
///
/// For a watch, the limit covers only the response's head. kube's watcher restarts a stream that stays idle.
pub fn with_timeout(client: Client, limit: Duration) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request: Request<Body>| {
        let exchange = tokio::time::timeout(limit, exchange(client.clone(), request));
        async move {
            let timed_out = || kube::Error::Service(format!("the API server did not respond within {limit:?}").into());
            exchange.await.unwrap_or_else(|_| Err(timed_out()))
        }
    });
    Client::new(service, namespace)
}

/// Sends a request and, unless it is a watch, reads the whole body, so that the caller's timeout covers the body too.
async fn exchange(client: Client, request: Request<Body>) -> Result<Response<Body>, kube::Error> {
    let is_watch = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "watch=true"));
    let response = client.send(request).await?;
    if is_watch {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, Body::from(body.collect_bytes().await?)))
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use k8s_openapi::api::core::v1::Pod;
    use kube::api::{Api, WatchParams};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n\r\n";

    async fn server(limit: Duration) -> (TcpListener, Api<Pod>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let client = Client::try_from(kube::Config::new(url.parse().expect("a URL"))).expect("a client");
        (listener, Api::namespaced(with_timeout(client, limit), "apps"))
    }

    async fn respond(listener: &TcpListener, bytes: &str) -> TcpStream {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        // On a stalled machine, the client may have given up already.
        let _ = stream.read(&mut [0; 4096]).await;
        let _ = stream.write_all(bytes.as_bytes()).await;
        stream
    }

    #[tokio::test]
    async fn request_fails_if_the_head_or_the_body_never_arrives() {
        for sent in ["", HEAD] {
            let (listener, pods) = server(Duration::from_millis(100)).await;
            let server = tokio::spawn(async move { respond(&listener, sent).await });
            let error = pods.get("kv-0").await.expect_err("a timeout").to_string();
            assert!(error.contains("did not respond within 100ms"), "{error}");
            server.abort();
        }
    }

    #[tokio::test]
    async fn watch_delivers_events_before_its_body_ends() {
        let (listener, pods) = server(REQUEST_TIMEOUT).await;
        let sent = format!("{HEAD}{}\n", r#"{"type":"ADDED","object":{"metadata":{"name":"kv-0"}}}"#);
        let parameters = WatchParams::default();
        let (_connection, events) = tokio::join!(respond(&listener, &sent), pods.watch(&parameters, "0"));
        events.expect("a stream").boxed().next().await.expect("an event").expect("a pod");
    }
}
