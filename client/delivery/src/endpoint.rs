//! Sends a message to its destination once. Everything that comes back passes the [`Redactor`].

use std::error::Error;
use std::iter::successors;
use std::time::SystemTime;

use lockstep_api::resource::Destination;
use lockstep_tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, ServerTrust};
use lockstep_types::outbox::{BODY_BYTES_MAX, HttpRequest, HttpResponse, Message};
use reqwest::header::{ACCEPT_ENCODING, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue};
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, Url, redirect};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::outcome::{Outcome, Setback};
use crate::redact::Redactor;
use crate::secrets::{Secret, Secrets};

/// A destination with one version of its Secrets, and the connections to it.
pub struct Endpoint {
    destination: Destination,
    base: Url,
    client: Client,
    secret_headers: HeaderMap,
    redactor: Redactor,
}

impl Endpoint {
    /// Blocks while it reads the system's CAs.
    pub fn new(destination: &Destination, secrets: &Secrets) -> Result<Self, String> {
        // An error means that the process already has a provider.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let base = Url::parse(&destination.url).map_err(|error| format!("the URL is invalid: {error}"))?;
        let builder = Client::builder()
            .no_proxy()
            .redirect(redirect::Policy::none())
            .http1_only()
            .timeout(destination.timeout()?)
            .user_agent(concat!("lockstep/", env!("CARGO_PKG_VERSION")));
        let builder = match base.scheme() {
            "http" => builder.tls_certs_only([]),
            _ if secrets.tls.is_empty() => builder,
            _ => with_tls(builder, &secrets.tls).map_err(|problem| format!("cannot use the tlsSecret: {problem}"))?,
        };
        Ok(Endpoint {
            destination: destination.clone(),
            base,
            client: builder.build().map_err(|error| format!("cannot set up TLS: {}", root_cause(&error)))?,
            secret_headers: secret_headers(&secrets.headers)?,
            redactor: Redactor::new(secrets.headers.values().map(String::as_str))?,
        })
    }

    pub async fn attempt(&self, message: &Message) -> Outcome {
        let Some(request) = self.request(message) else {
            return Outcome::Final(Err("the request is not for a URL under that of the destination".to_owned()));
        };
        match self.exchange(request).await {
            Ok(response) => Outcome::of(response, &self.destination, SystemTime::now()),
            Err(error) => self.judge(&error.without_url()),
        }
    }

    fn request(&self, Message { key, request, .. }: &Message) -> Option<RequestBuilder> {
        let method: Method = request.method.parse().ok()?;
        let mut builder = self.client.request(method.clone(), resolve(&self.base, &request.path)?);
        for (name, value) in &request.headers {
            builder = builder.header(name, value);
        }
        // Some servers insist on the length of an empty body.
        if matches!(method, Method::POST | Method::PUT | Method::PATCH) {
            builder = builder.header(CONTENT_LENGTH, request.body.len());
        }
        // Unlike `header`, `headers` replaces earlier values.
        let builder = builder.headers(self.secret_headers.clone());
        Some(builder.header("idempotency-key", key.to_string()).body(request.body.clone()))
    }

    /// Returns the response. A body that is too large is cut off somewhere above the limit.
    async fn exchange(&self, request: RequestBuilder) -> reqwest::Result<HttpResponse> {
        let (mut response, mut body) = (request.send().await?, Vec::new());
        while body.len() <= BODY_BYTES_MAX
            && let Some(chunk) = response.chunk().await?
        {
            body.extend_from_slice(&chunk);
        }
        // Redaction could shorten a partial body until it passes for a whole one.
        let body = if body.len() > BODY_BYTES_MAX { vec![0; BODY_BYTES_MAX + 1] } else { self.redactor.bytes(&body) };
        let headers = response.headers().iter().filter(|(name, _)| !self.secret_headers.contains_key(*name));
        let headers = headers.map(|(name, value)| (self.redactor.text(name), self.redactor.text(value)));
        Ok(HttpResponse::new(response.status().as_u16(), headers.collect(), body))
    }

    fn judge(&self, error: &reqwest::Error) -> Outcome {
        let detail = self.redactor.text(root_cause(error));
        if error.is_builder() {
            return Outcome::Final(Err(format!("the request is invalid: {detail}")));
        }
        if causes(error).filter_map(|cause| cause.downcast_ref()).any(hyper::Error::is_parse_too_large) {
            return Outcome::Final(Err("the headers of the answer are too large to read".to_owned()));
        }
        let cause = match (error.is_connect(), error.is_timeout()) {
            (true, _) => format!("cannot connect: {detail}"),
            (_, true) => format!("no answer within {}", self.destination.timeout),
            _ => format!("the connection failed: {detail}"),
        };
        Outcome::Retry(Setback { cause, retry_after: None, may_be_running: !error.is_connect() })
    }
}

/// Appends a path. The service has checked it, but the worker holds the secrets, so it checks the result too.
fn resolve(base: &Url, path: &str) -> Option<Url> {
    let root = base.as_str().trim_end_matches('/');
    let url = Url::parse(&[if path.starts_with('/') { root } else { base.as_str() }, path].concat()).ok()?;
    let rest = url.as_str().strip_prefix(root)?;
    (rest.is_empty() || rest.starts_with(['/', '?'])).then_some(url)
}

fn secret_headers(secret: &Secret) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for (key, value) in secret {
        let invalid = |problem: &str| format!("cannot use the key {key} of the headersSecret: {problem}");
        HttpRequest::new("GET", "", vec![(key.clone(), value.clone())], "").check().map_err(invalid)?;
        let name: HeaderName = key.parse().map_err(|_| invalid("it is not the name of a header"))?;
        let is_text = !value.is_empty() && !value.contains(char::REPLACEMENT_CHARACTER);
        let value = HeaderValue::from_str(value).ok().filter(|_| is_text);
        let mut value = value.ok_or_else(|| invalid("its value is empty or not UTF-8"))?;
        value.set_sensitive(true);
        headers.try_insert(name, value).map_err(|_| invalid("the Secret has too many keys"))?;
    }
    if !headers.is_empty() {
        // Compression would hide an echo from the redactor.
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    }
    Ok(headers)
}

/// The errors are fixed texts, because those of a PEM parser can quote a key.
fn with_tls(builder: ClientBuilder, secret: &Secret) -> Result<ClientBuilder, &'static str> {
    let trust = secret.get(CA_FILE).and_then(|pem| ServerTrust::from_pem(CA_FILE, pem.as_bytes()).ok());
    let config = trust.ok_or("it has no certificate in ca.crt")?.into_builder();
    let config = match (secret.get(CERTIFICATE_FILE), secret.get(KEY_FILE)) {
        (None, None) => config.with_no_client_auth(),
        (Some(certificate), Some(key)) => {
            let chain = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<_, _>>().ok();
            let holder = chain.zip(PrivateKeyDer::from_pem_slice(key.as_bytes()).ok());
            let config = holder.and_then(|(chain, key)| config.with_client_auth_cert(chain, key).ok());
            config.ok_or("tls.crt and tls.key are not a certificate and its key in PEM")?
        }
        _ => return Err("it has only one of tls.crt and tls.key"),
    };
    Ok(builder.tls_backend_preconfigured(config))
}

fn causes(error: &reqwest::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    successors(error.source(), |cause| (*cause).source())
}

fn root_cause(error: &reqwest::Error) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_stays_under_the_destination() {
        let resolve = |base: &str, path| resolve(&base.parse().unwrap(), path).map(String::from);
        assert_eq!(resolve("http://a", "/b?c").unwrap(), "http://a/b?c");
        assert_eq!(resolve("http://a/v1/", "/b").unwrap(), "http://a/v1/b");
        assert_eq!(resolve("http://a/v1/", "?b").unwrap(), "http://a/v1/?b");
        assert_eq!(resolve("http://a/v1", "").unwrap(), "http://a/v1");
        for path in ["0", "@b", "/../v10", "/%2e%2e/b", "\\..\\b"] {
            assert_eq!(resolve("http://a/v1", path), None, "{path}");
        }
    }

    #[tokio::test]
    async fn destination_may_present_the_trusted_certificate_itself() {
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let _ = rustls::crypto::ring::default_provider().install_default();
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let server = rustls::ServerConfig::builder().with_no_client_auth();
        let server = server.with_single_cert(vec![certificate.der().clone()], key).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();

        let builder = with_tls(Client::builder().no_proxy(), &Secret::from([(CA_FILE.into(), certificate.pem())]));
        let request = builder.unwrap().build().unwrap().get(format!("https://{}", listener.local_addr().unwrap()));
        tokio::spawn(request.send());
        let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(server));
        acceptor.accept(listener.accept().await.unwrap().0).await.expect("the handshake succeeds");
    }

    #[test]
    fn bad_secret_is_named_but_not_quoted() {
        for (key, value) in [("X-Key", "hunter2\nHost: b"), ("Idempotency-Key", "hunter2"), ("X-Key", "")] {
            let error = secret_headers(&Secret::from([(key.to_owned(), value.to_owned())])).unwrap_err();
            assert!(error.contains(key) && !error.contains("hunter2"), "{error}");
        }
    }
}
