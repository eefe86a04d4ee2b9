//! Reads the tail of a log for a bundle.
//!
//! Redaction happens before truncation, because a secret whose beginning is cut off cannot be recognized.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::LogParams;
use tokio::time::timeout;

use super::redact::Redactor;
use crate::k8s::gather::api_message;

/// The maximum size of a log in a bundle.
pub const LOG_BYTES_MAX: usize = 4 << 20;
/// Extra bytes that are read before the tail, redacted with it and then dropped. A secret that starts in this margin
/// and extends into the tail is still recognized.
const MARGIN_BYTES: usize = 64 << 10;
const READ_BYTES_MAX: usize = LOG_BYTES_MAX + MARGIN_BYTES;
/// The timeout for fetching a pod's log.
const LOG_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of lines in the first request for a pod's log.
const LINES_MAX: usize = 20_000;

/// The unredacted tail of a log.
#[derive(Debug, PartialEq, Eq)]
pub struct Log {
    text: String,
    /// Set if the log has earlier content that was not read.
    truncated: bool,
}

impl Log {
    /// Reads the tail of a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn of_file(path: &Path) -> io::Result<Log> {
        let mut file = File::open(path)?;
        let skipped = file.metadata()?.len().saturating_sub(READ_BYTES_MAX as u64);
        file.seek(SeekFrom::Start(skipped))?;
        let mut end = Vec::new();
        file.take(READ_BYTES_MAX as u64).read_to_end(&mut end)?;
        Ok(Log { text: String::from_utf8_lossy(&end).into_owned(), truncated: skipped > 0 })
    }

    /// Fetches the tail of a container's log, or of its previous instance's log.
    ///
    /// # Errors
    /// Fails if the API server returns an error or the request times out.
    pub async fn of_pod(api: &Api<Pod>, pod: &str, container: &str, previous: bool) -> Result<Log, String> {
        let read = timeout(LOG_TIMEOUT, fetch_tail(api, pod, container, previous)).await;
        read.unwrap_or_else(|_| Err(format!("no response within {LOG_TIMEOUT:?}")))
    }

    /// Redacts the log and truncates it to [`LOG_BYTES_MAX`].
    pub fn clean(&self, redactor: &Redactor) -> String {
        let clean = redactor.text(&self.text);
        let margin = if self.truncated { MARGIN_BYTES.min(clean.len()) } else { 0 };
        let from = margin.max(clean.len().saturating_sub(LOG_BYTES_MAX));
        if from == 0 {
            return clean;
        }
        let from = clean.floor_char_boundary(from);
        // Start at a line boundary.
        let line = clean[from..].find('\n').map_or(clean.len(), |index| from + index + 1);
        clean[line..].to_owned()
    }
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
        lines = (received.min(lines) * 7 / 8).max(1);
    }
}

#[cfg(test)]
mod tests {
    use kube::{Client, Config};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const SECRET: &str = "PLANTEDc0ffee0123456789";

    fn log(text: String) -> Log {
        Log { text, truncated: true }
    }

    #[test]
    fn long_log_keeps_whole_trailing_lines() {
        let clean = log(format!("{}the end", "ää\n".repeat(1 << 20))).clean(&Redactor::new([]));
        assert!(clean.len() <= LOG_BYTES_MAX && clean.starts_with("ää\n") && clean.ends_with("the end"));
        let short = Log { text: "short".to_owned(), truncated: false };
        assert_eq!(short.clean(&Redactor::new([])), "short");
    }

    #[test]
    fn secret_at_truncation_point_is_removed() {
        let tail = "a line of the log\n".repeat(2 * MARGIN_BYTES / 18);
        let key = format!("{SECRET}\n").repeat(40);
        for begin in [
            format!("{key}-----END PRIVATE KEY-----\n"),
            format!("{SECRET}\"}}\n"),
            format!("-----BEGIN PRIVATE KEY-----\n{key}-----END PRIVATE KEY-----\n"),
            format!("  {SECRET}\n"),
        ] {
            // The tail starts inside the secret or just before it.
            let clean = log(format!("{begin}{}{tail}", "x\n".repeat(100))).clean(&Redactor::new([]));
            assert!(!clean.contains(SECRET) && clean.ends_with("a line of the log\n"));
        }
        let short = log(format!("{key}-----END PRIVATE KEY-----\n{}", "a line\n".repeat(20_000)));
        assert!(!short.clean(&Redactor::new([])).contains(SECRET));
    }

    #[test]
    fn long_file_is_read_from_the_end() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("r1.log");
        std::fs::write(&path, format!("{}the end", "x\n".repeat(READ_BYTES_MAX))).expect("a writable directory");
        let log = Log::of_file(&path).expect("the log");
        assert!(log.truncated && log.text.len() == READ_BYTES_MAX && log.text.ends_with("the end"));
    }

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
        let log = Log::of_pod(&api, "kv-0", "replica", false).await.expect("the log");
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
