//! Reads from a repository over the HTTP API of the OCI distribution specification, and answers its challenges.
//!
//! The crate oci-client takes no certificate verifier, looks for a challenge only at `/v2/`, and reports every failure
//! of a token server as a denial. A pull needs only three kinds of GET, so this module makes them.
//!
//! Response bodies are never quoted, because the resource's author chooses the server, and could otherwise read pages
//! that only the operator can reach.

use std::time::Duration;

use lockstep_tls::ServerTrust;
use lockstep_types::causes;
use oci_spec::distribution::Reference;
use reqwest::header::{ACCEPT, LOCATION, WWW_AUTHENTICATE};
use reqwest::{Client, RequestBuilder, Response, StatusCode, Url, redirect};
use serde::Deserialize;

use super::Pull;
use crate::cluster::addresses;
use crate::features::code::problem::{Cause, Problem, quote};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which a registry may stay silent.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of a manifest, a token or an error.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;

const REDIRECTS_MAX: usize = 10;

const CA_FIELD: &str = "spec.stateMachine.wasm.oci.caConfigMap";
const REGISTRY: &str = "the registry";
/// Indexes are accepted too, because a registry would otherwise report them as missing.
const MANIFEST_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
     application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json";

/// The connection of one pull to its repository.
pub struct Repository<'a> {
    pull: &'a Pull,
    reference: &'a Reference,
    client: Client,
    /// The URL that ends with `/v2/`.
    base: Url,
    authorization: Authorization,
}

enum Authorization {
    None,
    Password,
    Token(String),
}

impl<'a> Repository<'a> {
    /// Contacts the registry, and logs in if it asks for that.
    pub async fn open(pull: &'a Pull, reference: &'a Reference) -> Result<Self, Problem> {
        let scheme = if pull.plain_http { "http" } else { "https" };
        let base = format!("{scheme}://{}/v2/", reference.resolve_registry()).parse();
        let base = base.map_err(|error| pull.invalid(format!("its registry is not a valid host and port: {error}")))?;
        let mut repository =
            Repository { pull, reference, client: client(pull)?, base, authorization: Authorization::None };
        // Some registries hide a private repository from an anonymous request, and ask for credentials only here.
        let response = repository.send(repository.base.as_str(), "*/*").await?;
        repository.answer(&response).await?;
        Ok(repository)
    }

    /// Returns the manifest of the reference.
    pub async fn manifest(&mut self) -> Result<Vec<u8>, Problem> {
        let name = self.reference.digest().or(self.reference.tag()).unwrap_or("latest");
        let response = self.get(&format!("manifests/{name}"), MANIFEST_TYPES).await?;
        self.document(response, REGISTRY).await
    }

    /// Passes the parts of a blob to `receive`.
    pub async fn blob(
        &mut self,
        digest: &str,
        mut receive: impl FnMut(&[u8]) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        let mut response = self.get(&format!("blobs/{digest}"), "*/*").await?;
        while let Some(part) = response.chunk().await.map_err(|error| self.failed(REGISTRY, &error))? {
            receive(&part)?;
        }
        Ok(())
    }

    /// Gets a path of the repository, and repeats the request once after a challenge.
    async fn get(&mut self, path: &str, accept: &str) -> Result<Response, Problem> {
        let url = format!("{}{}/{path}", self.base, self.reference.repository());
        let mut response = self.send(&url, accept).await?;
        if response.status() == StatusCode::UNAUTHORIZED && self.answer(&response).await? {
            response = self.send(&url, accept).await?;
        }
        if response.status().is_success() { Ok(response) } else { Err(self.refusal(response).await) }
    }

    async fn send(&self, url: &str, accept: &str) -> Result<Response, Problem> {
        let url = url.parse().map_err(|error| self.pull.invalid(format!("it does not form a URL: {error}")))?;
        self.follow(url, accept, &self.authorization, REGISTRY).await
    }

    /// Follows redirects, and authorizes only the requests to the first server. reqwest would do that for a second
    /// server too, once it redirects to itself.
    async fn follow(
        &self,
        mut url: Url,
        accept: &str,
        authorization: &Authorization,
        server: &str,
    ) -> Result<Response, Problem> {
        let origin = url.origin();
        for _ in 0..=REDIRECTS_MAX {
            if addresses::names_forbidden(&url) {
                return Err(self.pull.unreachable(format!("{} is refused: {}", address(&url), addresses::REFUSAL)));
            }
            let request = self.client.get(url.clone()).header(ACCEPT, accept);
            let request = match authorization {
                Authorization::Password if url.origin() == origin => self.with_password(request),
                Authorization::Token(token) if url.origin() == origin => request.bearer_auth(token),
                _ => request,
            };
            let response = request.send().await.map_err(|error| self.failed(server, &error))?;
            let location = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
            match location.and_then(|location| url.join(location.to_str().ok()?).ok()) {
                Some(next) => url = next,
                None => return Ok(response),
            }
        }
        Err(self.pull.unreachable(format!("{server} redirects more than {REDIRECTS_MAX} times")))
    }

    fn with_password(&self, request: RequestBuilder) -> RequestBuilder {
        match &self.pull.credentials {
            Some(credentials) => request.basic_auth(&credentials.username, Some(&credentials.password)),
            None => request,
        }
    }

    /// Answers the challenge of a response, and returns false if it has none. A server to which the registry has
    /// redirected gets no answer, because it could direct the credentials anywhere.
    async fn answer(&mut self, response: &Response) -> Result<bool, Problem> {
        if self.is_elsewhere(response) || !response.headers().contains_key(WWW_AUTHENTICATE) {
            return Ok(false);
        }
        let headers = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let mut challenges = headers.flat_map(|value| http_auth::ChallengeParser::new(value).map_while(Result::ok));
        let bearer = challenges.find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"));
        let parameter = |name: &str| {
            let found = bearer.as_ref()?.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        self.authorization = match parameter("realm") {
            Some(realm) => {
                // A challenge at `/v2/` is not about the repository.
                let scope = parameter("scope").filter(|_| *response.url() != self.base);
                Authorization::Token(self.token(&realm, scope, parameter("service")).await?)
            }
            None => Authorization::Password,
        };
        Ok(true)
    }

    /// Gets a bearer token from the token server at `realm`, with the credentials if there are any.
    async fn token(&self, realm: &str, scope: Option<String>, service: Option<String>) -> Result<String, Problem> {
        #[derive(Deserialize)]
        struct Reply {
            token: Option<String>,
            access_token: Option<String>,
        }
        let url = Url::parse(realm).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or_else(|| self.pull.unreachable("the registry names an invalid token server"))?;
        let scope = scope.unwrap_or_else(|| format!("repository:{}:pull", self.reference.repository()));
        url.query_pairs_mut().append_pair("scope", &scope);
        if let Some(service) = service {
            url.query_pairs_mut().append_pair("service", &service);
        }

        let server = format!("the registry's token server {}", address(&url));
        if url.scheme() == "http" && !self.pull.plain_http {
            return Err(self.pull.unreachable(format!("{server} does not use TLS, although the registry does")));
        }
        let response = self.follow(url, "*/*", &Authorization::Password, &server).await?;
        match response.status() {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return Err(self.denied()),
            status if !status.is_success() => return Err(self.unexpected(&server, status)),
            _ => {}
        }

        let body = self.document(response, &server).await?;
        let candidates = match serde_json::from_slice::<Reply>(&body) {
            Ok(reply) => [reply.token, reply.access_token],
            Err(_) => [None, None],
        };
        let token = candidates.into_iter().flatten().find(|token| !token.is_empty());
        token.ok_or_else(|| self.pull.unreachable(format!("{server} responded with no token")))
    }

    /// Reads a whole body of at most [`DOCUMENT_BYTES_MAX`]. `server` names its sender in messages.
    async fn document(&self, mut response: Response, server: &str) -> Result<Vec<u8>, Problem> {
        let mut document = Vec::new();
        while let Some(part) = response.chunk().await.map_err(|error| self.failed(server, &error))? {
            document.extend_from_slice(&part);
            if document.len() > DOCUMENT_BYTES_MAX {
                let limit = DOCUMENT_BYTES_MAX >> 20;
                return Err(self.pull.invalid(format!("the response of {server} is larger than {limit} MiB")));
            }
        }
        Ok(document)
    }

    /// Returns true if a response comes from a server to which the registry has redirected.
    fn is_elsewhere(&self, response: &Response) -> bool {
        response.url().origin() != self.base.origin()
    }

    /// Classifies a response that is not a success.
    async fn refusal(&self, response: Response) -> Problem {
        #[derive(Deserialize)]
        struct Reply {
            errors: Vec<Entry>,
        }
        #[derive(Deserialize)]
        struct Entry {
            code: String,
        }
        let status = response.status();
        if self.is_elsewhere(&response) && status != StatusCode::NOT_FOUND {
            return self.unexpected(&format!("{}, to which the registry redirects,", address(response.url())), status);
        }
        let body = self.document(response, REGISTRY).await.unwrap_or_default();
        let reply = if status.is_client_error() { serde_json::from_slice::<Reply>(&body).ok() } else { None };
        let code = reply.and_then(|reply| reply.errors.into_iter().next()).map(|entry| entry.code);
        match (code.as_deref().unwrap_or_default(), status.as_u16()) {
            ("TOOMANYREQUESTS", _) => self.unexpected(REGISTRY, StatusCode::TOO_MANY_REQUESTS),
            ("UNAUTHORIZED" | "DENIED", _) | (_, 401 | 403) => self.denied(),
            ("MANIFEST_UNKNOWN" | "NAME_UNKNOWN" | "BLOB_UNKNOWN" | "NOT_FOUND", _) | (_, 404) => {
                let reference = &self.pull.reference;
                Cause::ArtifactMissing
                    .because(format!("the registry does not have {reference}; push it, or correct the reference"))
            }
            _ => self.unexpected(REGISTRY, status),
        }
    }

    fn denied(&self) -> Problem {
        let advice = match self.pull.credentials {
            Some(_) => "check the repository's name and the credentials in the pull secret",
            None => "check the repository's name, or set spec.stateMachine.wasm.oci.pullSecret",
        };
        Cause::RegistryDenied.because(format!("the registry denied access to {}; {advice}", self.pull.reference))
    }

    fn unexpected(&self, server: &str, status: StatusCode) -> Problem {
        self.pull.unreachable(match status.as_u16() {
            429 => format!("the rate limit of {server} is reached"),
            code => format!("{server} responded with HTTP status {code}"),
        })
    }

    /// Explains a request that got no complete response.
    fn failed(&self, server: &str, error: &reqwest::Error) -> Problem {
        // The outer errors add only URLs, which may contain tokens that change with each attempt.
        let cause = quote(causes::innermost(error));
        self.pull.unreachable(if error.is_timeout() {
            format!("{server} did not respond in time")
        } else if server == REGISTRY && cause.contains("InvalidContentType") {
            "the registry does not use TLS; to allow that, set spec.stateMachine.wasm.oci.plainHttp".to_owned()
        } else {
            format!("the request to {server} failed: {}", ServerTrust::explain(error, CA_FIELD).map_or(cause, quote))
        })
    }
}

fn client(pull: &Pull) -> Result<Client, Problem> {
    let unusable = |cause: String| Cause::SourceUnreadable.because(format!("cannot prepare a pull: {cause}"));
    let trust = match &pull.authorities {
        Some(pem) => ServerTrust::from_pem(CA_FIELD, pem).map_err(|error| unusable(quote(error)))?.and_system(),
        None => ServerTrust::system(),
    };
    Client::builder()
        .tls_backend_preconfigured(trust.into_builder().with_no_client_auth())
        .redirect(redirect::Policy::none())
        .dns_resolver(addresses::Resolver)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .user_agent(concat!("lockstep-operator/", env!("CARGO_PKG_VERSION")))
        .build()
        .map_err(|error| unusable(quote(causes::innermost(&error))))
}

/// Returns the host and the port. The rest of a URL may contain a secret.
fn address(url: &Url) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    quote(format!("{}{port}", url.host_str().unwrap_or_default()))
}
