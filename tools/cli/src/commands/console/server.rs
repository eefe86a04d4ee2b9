//! The console's HTTP server, which admits only the browser of the user who has started it.
//!
//! Every path starts with a random token, which keeps out the other users of this machine. A cookie would not do,
//! because a browser also sends it to every other port. The check of `Host` defeats DNS rebinding, and that of `Origin`
//! refuses other pages even if they have learnt the token.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use lockstep_telemetry::{ConnectionPermit, SmallServer};
use lockstep_types::Digest;
use serde_json::json;
use tokio::net::TcpListener;

use super::session::Session;
use super::{Faults, ServiceSource, api, assets};
use crate::CliError;

/// The size limit of a request's body. It has room for two values of which every byte is escaped.
const BODY_BYTES_MAX: usize = 16 << 20;
/// The maximum number of connections. A browser needs six, and macOS allows a process only 256 open files by default.
const CONNECTIONS_MAX: usize = 128;

/// The page can load nothing from elsewhere, and cannot turn text into markup even by mistake.
const HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

/// A console that listens, but does not answer yet.
#[derive(Debug)]
pub struct Console {
    listener: TcpListener,
    gate: Gate,
}

#[derive(Debug)]
struct Gate {
    address: SocketAddr,
    token: String,
}

impl Console {
    /// Listens on loopback.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub async fn bind(port: u16) -> Result<Self, CliError> {
        let failed = |error| CliError::Failed(format!("the console cannot listen on 127.0.0.1:{port}: {error}"));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let token = hex::encode(rand::random::<[u8; 16]>());
        let gate = Gate { address, token };
        Ok(Console { listener, gate })
    }

    /// Returns the address of the page, with the token.
    pub fn url(&self) -> String {
        format!("http://{}/{}/", self.gate.address, self.gate.token)
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(self, source: Box<dyn ServiceSource>, faults: Option<Faults>) -> Infallible {
        let shared = Arc::new((self.gate, Session::new(source, faults)));
        let served = SmallServer::new(CONNECTIONS_MAX).serve(self.listener, move |request, permit| {
            let shared = Arc::clone(&shared);
            async move {
                let (gate, session) = &*shared;
                Ok(respond(gate, session, request, &permit).await)
            }
        });
        served.await
    }
}

impl Gate {
    /// Returns the part of the path after the token, or the reason to refuse the request.
    fn admit<'a>(&self, headers: &HeaderMap, path: &'a str) -> Result<&'a str, &'static str> {
        // A repeated header counts as having no value.
        let single_value = |name| {
            let mut values = headers.get_all(name).into_iter();
            let first = values.next()?;
            if values.next().is_some() {
                return None;
            }
            first.to_str().ok()
        };

        let host = single_value(header::HOST).unwrap_or_default();
        let port = self.address.port();
        let host_name = match host.strip_suffix(&format!(":{port}")) {
            Some(name) => Some(name),
            // A browser omits the default port.
            None if port == 80 => Some(host),
            None => None,
        };
        let is_loopback = host_name.is_some_and(|name| name == "127.0.0.1" || name.eq_ignore_ascii_case("localhost"));
        if !is_loopback {
            return Err("The console answers only under the address that it has printed.");
        }
        if headers.contains_key(header::ORIGIN) && single_value(header::ORIGIN) != Some(&format!("http://{host}")) {
            return Err("The console refuses requests from other pages.");
        }

        let path = path.strip_prefix('/').unwrap_or(path);
        let (token, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
        // The time that a comparison of digests takes says nothing about the token.
        if Digest::of(token.as_bytes()) != Digest::of(self.token.as_bytes()) {
            return Err("Open the address that the console has printed. Its token changes with each run.");
        }
        Ok(rest)
    }
}

async fn respond(
    gate: &Gate,
    session: &Session,
    request: Request<Incoming>,
    permit: &ConnectionPermit,
) -> Response<Full<Bytes>> {
    let (request, body) = request.into_parts();
    let text = |status, message: &'static str| response(status, "text/plain; charset=utf-8", message.into());
    let path = match gate.admit(&request.headers, request.uri.path()) {
        Ok(path) => path,
        Err(reason) => return text(StatusCode::FORBIDDEN, reason),
    };
    // Other users of this machine can connect, but must not displace the browser's calls.
    permit.pin();
    match (&request.method, path.strip_prefix("/api/"), assets::find(path)) {
        (&Method::POST, Some(name), _) => {
            let Ok(body) = Limited::new(body, BODY_BYTES_MAX).collect().await else {
                return text(StatusCode::PAYLOAD_TOO_LARGE, "The request is incomplete, or larger than 16 MiB.");
            };
            let (status, value) = match api::call(session, name, &body.to_bytes()).await {
                Ok(value) => (StatusCode::OK, value),
                Err(error) => (status_of(&error), json!({ "error": error.to_string() })),
            };
            response(status, "application/json", value.to_string().into())
        }
        (&Method::GET | &Method::HEAD, _, Some((kind, content))) => response(StatusCode::OK, kind, content.into()),
        // The page's links are relative to the directory of the token.
        (&Method::GET, ..) if path.is_empty() => {
            let mut redirection = text(StatusCode::TEMPORARY_REDIRECT, "");
            if let Ok(location) = format!("/{}/", gate.token).parse() {
                redirection.headers_mut().insert(header::LOCATION, location);
            }
            redirection
        }
        (_, None, None) => text(StatusCode::NOT_FOUND, "The console has no such page."),
        _ => text(StatusCode::METHOD_NOT_ALLOWED, "The console serves pages with GET, and calls with POST."),
    }
}

fn status_of(error: &CliError) -> StatusCode {
    match error {
        CliError::Usage(_) => StatusCode::BAD_REQUEST,
        CliError::Denied(_) => StatusCode::FORBIDDEN,
        CliError::Unmet(_) => StatusCode::CONFLICT,
        _ => StatusCode::BAD_GATEWAY,
    }
}

fn response(status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let headers = HEADERS.into_iter().chain([(header::CONTENT_TYPE, content_type)]);
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio::time::timeout;

    use super::super::Observation;
    use super::*;

    struct Nowhere;

    impl ServiceSource for Nowhere {
        fn observe(&self) -> Pin<Box<dyn Future<Output = Result<Observation, CliError>> + Send + '_>> {
            Box::pin(std::future::pending())
        }
    }

    /// Returns the status of a page, or fails if the console has closed the connection.
    async fn status(stream: &mut TcpStream, path: &str) -> std::io::Result<String> {
        let request = format!("HEAD {path} HTTP/1.1\r\nhost: {}\r\n\r\n", stream.peer_addr()?);
        stream.write_all(request.as_bytes()).await?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(timeout(Duration::from_secs(20), stream.read_u8()).await.expect("in time")?.into());
        }
        Ok(head[9..12].to_owned())
    }

    #[tokio::test]
    async fn callers_without_the_token_displace_only_each_other() {
        let console = Console::bind(0).await.unwrap();
        let (address, page) = (console.gate.address, format!("/{}/", console.gate.token));
        tokio::spawn(console.serve(Box::new(Nowhere), None));
        let (mut browser, mut strangers) = (TcpStream::connect(address).await.unwrap(), Vec::new());
        assert_eq!(status(&mut browser, &page).await.unwrap(), "200");
        for _ in 0..CONNECTIONS_MAX {
            let mut stranger = TcpStream::connect(address).await.unwrap();
            assert_eq!(status(&mut stranger, "/").await.unwrap(), "403");
            strangers.push(stranger);
        }
        assert!(status(&mut strangers[0], "/").await.is_err());
        assert_eq!(status(&mut browser, &page).await.unwrap(), "200");
    }

    #[test]
    fn request_needs_the_host_the_origin_and_the_token() {
        let gate = Gate { address: ([127, 0, 0, 1], 7000).into(), token: "secret".to_owned() };
        let admit = |hosts: &[&str], origins: &[&str], path| {
            let named = |name: HeaderName, values: &[&str]| -> Vec<_> {
                values.iter().map(|value| (name.clone(), value.parse().expect("a value"))).collect()
            };
            gate.admit(
                &[named(header::HOST, hosts), named(header::ORIGIN, origins)].into_iter().flatten().collect(),
                path,
            )
        };
        let own = "127.0.0.1:7000";
        assert_eq!(admit(&[own], &[], "/secret/"), Ok("/"));
        assert_eq!(admit(&["localhost:7000"], &["http://localhost:7000"], "/secret/api/keys"), Ok("/api/keys"));
        for hosts in [&[][..], &["example.com:7000"], &["127.0.0.1"], &["127.0.0.1:17000"], &[own, "example.com"]] {
            assert!(admit(hosts, &[], "/secret/").is_err(), "{hosts:?}");
        }
        for origin in ["null", "http://127.0.0.1:7001", "https://127.0.0.1:7000", "http://example.com"] {
            assert!(admit(&[own], &[origin], "/secret/").is_err(), "{origin}");
        }
        for path in ["/", "/api/keys", "/secre/", "/secret2/", "//secret/"] {
            assert!(admit(&[own], &[], path).is_err(), "{path}");
        }
    }
}
