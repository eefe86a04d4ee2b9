//! Exchanges a token, such as that of a Kubernetes ServiceAccount, for the temporary credentials of a role.
//!
//! The call is AssumeRoleWithWebIdentity of a security token service (STS). The credentials are renewed halfway through
//! their lifetime, so an outage of that service has no effect until they expire. `object_store` has such a client too,
//! but it fails at the first missed renewal, puts the token into the URL, and keeps the newline at the end of a file.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use object_store::aws::AwsCredential;
use object_store::client::{HttpRequest, HttpService};
use reqwest::header::{CONTENT_TYPE, HeaderValue};
use reqwest::{Method, StatusCode, Url};
use tokio::sync::Mutex;

use super::failure::{Failure, document, element, no_response, summary};
use super::settings::is_word;

/// The timeout of a call. Requests to the store wait for it, so it is well below the validity of a lease.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of calls with a token that the service calls invalid. It also does that while it cannot fetch the key of
/// the token's issuer.
const INVALID_TOKEN_ATTEMPTS: u32 = 3;
/// The pause after the first of those calls. It grows by this much with each further one.
const INVALID_TOKEN_PAUSE: Duration = Duration::from_millis(500);
/// The time after which a failed renewal is repeated.
const RENEWAL_PAUSE: Duration = Duration::from_secs(30);
/// The size limit of the token's file.
const TOKEN_BYTES_MAX: usize = 65_536;

/// A role, and the way to its credentials.
#[derive(Debug)]
pub(super) struct Identity {
    endpoint: Url,
    role: String,
    session_name: String,
    token_file: String,
    session: Mutex<Option<Session>>,
}

/// Credentials. Their times are by the wall clock, which keeps running while the machine is suspended.
#[derive(Debug)]
struct Session {
    credential: Arc<AwsCredential>,
    renewal: SystemTime,
    expiry: SystemTime,
}

impl Identity {
    /// Fails if the token is unreadable. This sends no request.
    pub fn new(endpoint: Url, role: String, session_name: String, token_file: String) -> Result<Self, String> {
        let identity = Identity { endpoint, role, session_name, token_file, session: Mutex::default() };
        identity.token()?;
        Ok(identity)
    }

    /// Returns valid credentials.
    pub async fn credential(&self, client: &reqwest::Client) -> Result<Arc<AwsCredential>, Failure> {
        let mut current = self.session.lock().await;
        if let Some(session) = current.as_ref()
            && SystemTime::now() < session.renewal
        {
            return Ok(Arc::clone(&session.credential));
        }
        let error = match self.exchange(client).await {
            Ok(session) => return Ok(Arc::clone(&current.insert(session).credential)),
            Err(error) => error,
        };

        let now = SystemTime::now();
        match current.as_mut() {
            Some(session) if now < session.expiry => {
                tracing::warn!(%error, "failed to renew the credentials, which are still valid");
                session.renewal = session.expiry.min(now + RENEWAL_PAUSE);
                Ok(Arc::clone(&session.credential))
            }
            _ => Err(error),
        }
    }

    /// Drops the credentials, because they have expired by the store's clock.
    pub async fn forget(&self) {
        *self.session.lock().await = None;
    }

    /// Reads the token. Its issuer replaces the file before it expires.
    fn token(&self) -> Result<String, String> {
        let unusable =
            |cause: &str| format!("failed to read {} (AWS_WEB_IDENTITY_TOKEN_FILE): {cause}", self.token_file);
        let mut bytes = Vec::new();
        // One byte beyond the limit shows that the file is too large.
        let limit = TOKEN_BYTES_MAX as u64 + 1;
        let read = File::open(&self.token_file).and_then(|file| file.take(limit).read_to_end(&mut bytes));
        let length = read.map_err(|error| unusable(&error.to_string()))?;
        if length > TOKEN_BYTES_MAX {
            return Err(unusable(&format!("it has more than {TOKEN_BYTES_MAX} bytes")));
        }
        // This decoder follows a byte order mark, and removes it.
        let (text, _, _) = encoding_rs::UTF_8.decode(&bytes);
        let token = text.trim().to_owned();
        if is_word(&token) { Ok(token) } else { Err(unusable("it must contain one token and nothing else")) }
    }

    async fn exchange(&self, client: &reqwest::Client) -> Result<Session, Failure> {
        // The file may be missing or empty for a moment while it is replaced.
        let token = self.token().map_err(Failure::Transient)?;
        let failed = |cause: &str| {
            format!("failed to assume the role {} at {}: {}", self.role, self.endpoint, cause.replace(&token, "TOKEN"))
        };
        let mut attempt = 1;
        let (status, body) = loop {
            let response = tokio::time::timeout(EXCHANGE_TIMEOUT, self.call(client, &token)).await;
            let response = response.unwrap_or_else(|_| Err(format!("no response within {EXCHANGE_TIMEOUT:?}")));
            let (status, body) = response.map_err(|cause| Failure::Transient(failed(&cause)))?;
            let is_invalid_token = element(&body, "Code").as_deref() == Some("InvalidIdentityToken");
            if attempt == INVALID_TOKEN_ATTEMPTS || !is_invalid_token {
                break (status, body);
            }
            tokio::time::sleep(INVALID_TOKEN_PAUSE * attempt).await;
            attempt += 1;
        };

        if status.is_success() {
            return Session::parse(&body).map_err(|cause| Failure::Final(failed(&cause)));
        }
        let cause = summary(&status.to_string(), &body);
        let code = element(&body, "Code").unwrap_or_default();
        Err(match advice(status, &code) {
            Some(advice) => Failure::Final(failed(&format!("{advice}: {cause}"))),
            None => Failure::Transient(failed(&cause)),
        })
    }

    async fn call(&self, client: &reqwest::Client, token: &str) -> Result<(StatusCode, String), String> {
        let fields = [
            ("Action", "AssumeRoleWithWebIdentity"),
            ("Version", "2011-06-15"),
            ("RoleArn", &self.role),
            ("RoleSessionName", &self.session_name),
            ("WebIdentityToken", token),
        ];
        let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        let mut request = HttpRequest::new(form.into());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.endpoint.as_str().parse().map_err(|error| no_response(&error))?;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        let response = client.call(request).await.map_err(|error| no_response(&error))?;
        let status = response.status();
        let body = document(response.into_body()).await.map_err(|error| no_response(&error))?;
        Ok((status, body))
    }
}

/// Returns what to check after an error response, unless a retry may succeed.
fn advice(status: StatusCode, code: &str) -> Option<&'static str> {
    if status.is_server_error() || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS) {
        return None;
    }
    Some(match code {
        "Throttling" | "RequestLimitExceeded" | "IDPCommunicationError" => return None,
        "AccessDenied" => {
            "check that the role exists, and that its trust policy accepts the token's subject and audience"
        }
        "InvalidIdentityToken" | "IDPRejectedClaim" => "check that the provider trusts the token's issuer and audience",
        "ExpiredToken" | "ExpiredTokenException" => "the token in AWS_WEB_IDENTITY_TOKEN_FILE has expired",
        "RegionDisabledException" => "activate STS in this region, or set AWS_ENDPOINT_URL_STS",
        _ => "check AWS_ENDPOINT_URL_STS, AWS_ROLE_ARN and the token",
    })
}

impl Session {
    fn parse(response: &str) -> Result<Self, String> {
        let field = |name: &str| {
            let missing = || format!("the response has no valid {name}; check AWS_ENDPOINT_URL_STS");
            element(response, name).filter(|text| is_word(text)).ok_or_else(missing)
        };
        let key_id = field("AccessKeyId")?;
        let secret_key = field("SecretAccessKey")?;
        let token = field("SessionToken")?;
        let expiry: jiff::Timestamp =
            field("Expiration")?.parse().map_err(|_| "the response has an Expiration that is not a time")?;
        let now = SystemTime::now();
        let lifetime = SystemTime::from(expiry).duration_since(now);
        let lifetime =
            lifetime.map_err(|_| format!("the credentials expire at {expiry}, in the past; check the clocks"))?;
        let credential = Arc::new(AwsCredential { key_id, secret_key, token: Some(token) });
        Ok(Session { credential, renewal: now + lifetime / 2, expiry: expiry.into() })
    }
}
