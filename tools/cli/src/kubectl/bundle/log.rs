//! Fetches the tail of a container's log for a bundle.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::LogParams;
use tokio::time::timeout;

use crate::commands::bundle::{Log, READ_BYTES_MAX};
use crate::kubectl::k8s::gather::api_message;

/// The timeout for fetching a pod's log.
const LOG_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of lines in the first request for a pod's log.
const LINES_MAX: usize = 20_000;

/// Fetches the tail of a container's log, or of its previous instance's log.
///
/// # Errors
/// Fails if the API server returns an error or the request times out.
pub async fn of_pod(api: &Api<Pod>, pod: &str, container: &str, previous: bool) -> Result<Log, String> {
    let read = timeout(LOG_TIMEOUT, fetch_tail(api, pod, container, previous)).await;
    read.unwrap_or_else(|_| Err(format!("no response within {LOG_TIMEOUT:?}")))
}

/// Fetches as many of the last lines as fit the byte limit. The API server applies that limit from the first requested
/// line, which would cut off the end, so a response that reaches the limit is retried with fewer lines.
async fn fetch_tail(api: &Api<Pod>, pod: &str, container: &str, previous: bool) -> Result<Log, String> {
    let mut lines = LINES_MAX;
    loop {
        let params = LogParams {
            container: Some(container.to_owned()),
            previous,
            timestamps: true,
            tail_lines: i64::try_from(lines).ok(),
            limit_bytes: i64::try_from(READ_BYTES_MAX).ok(),
            ..LogParams::default()
        };
        let text = api.logs(pod, &params).await.map_err(|error| api_message(&error))?;
        let received = text.lines().count();
        if text.len() < READ_BYTES_MAX || lines == 1 {
            return Ok(Log { text, truncated: received >= lines });
        }
        // The limit held `received` lines from an earlier part of the log. Ask for fewer, as later ones may be longer.
        lines = (received.min(lines) * 7 / 8).max(1);
    }
}

#[cfg(test)]
mod tests {
    use kube::{Client, Config};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::commands::bundle::LOG_BYTES_MAX;

    /// Starts a fake API server with a log of `lines` lines of 1 KiB each. The task returns the requests it received.
    async fn server(lines: usize) -> (Api<Pod>, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let task = tokio::spawn(async move {
            let mut requests = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.expect("a connection");
                let mut bytes = vec![0; 4096];
                let received = stream.read(&mut bytes).await.expect("a request");
                let request = String::from_utf8_lossy(&bytes[..received]).lines().next().unwrap_or_default().to_owned();
                let number = |name: &str| {
                    let value = request.split(['?', '&', ' ']).find_map(|part| part.strip_prefix(name));
                    value.and_then(|value| value.parse::<usize>().ok()).expect("a bound")
                };
                let tail = number("tailLines=").min(lines);
                let mut log: String = (lines - tail..lines).map(|line| format!("{line:01023}\n")).collect();
                log.truncate(number("limitBytes="));
                let done = log.ends_with(&format!("{:01023}\n", lines - 1));
                requests.push(request);
                let response =
                    format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{log}", log.len());
                stream.write_all(response.as_bytes()).await.expect("a reader");
                if done {
                    return requests;
                }
            }
        });
        let config = Config::new(format!("http://{address}").parse().expect("an address"));
        (Api::namespaced(Client::try_from(config).expect("a client"), "apps"), task)
    }

    #[tokio::test]
    async fn pod_log_respects_limit_and_includes_the_end() {
        let (api, requests) = server(15_000).await;
        let log = of_pod(&api, "kv-0", "replica", false).await.expect("the log");
        let requests = requests.await.expect("a server");
        assert!(
            log.truncated && log.text.len() < READ_BYTES_MAX && log.text.ends_with("14999\n"),
            "{}",
            log.text.len()
        );
        assert!(log.text.len() > LOG_BYTES_MAX / 2 && requests.len() == 2, "{requests:?}");
        assert!(
            requests.iter().all(|request| request.contains("/pods/kv-0/log?") && request.contains("container=replica"))
        );
    }
}
