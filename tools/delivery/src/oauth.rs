//! Gets access tokens with the client credentials grant of OAuth 2.0 (RFC 6749, section 4.4).
//!
//! The token belongs to the worker and not to a message, so a renewal never changes an idempotency key. The grant is one
//! request, which must use the destination's connections and keep secrets out of its errors. That leaves nothing for an
//! OAuth library to do.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lockstep_api::resource::{ClientAuthentication, OAuth};
use lockstep_delivery_queue::{Outcome, Policy, Setback};
use lockstep_types::outbox::HttpResponse;
use reqwest::header::{ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use reqwest::{Method, Request, Url};
use serde_json::Value;
use tokio::sync::Mutex;

use crate::connections::{Connections, ExchangeError};
use crate::obstacle::{Cause, Obstacle};
use crate::redact::Redactor;
use crate::request::FORM;
use crate::secrets::Secret;

/// The least time between two token requests, unless a token expires sooner.
const TOKEN_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest time for which a token is used, and for which the token endpoint can ask the worker to wait.
const TOKEN_AGE_MAX: Duration = Duration::from_secs(3600);
const ID_KEY: &str = "client-id";
const SECRET_KEY: &str = "client-secret";

pub struct Token {
    pub authorization: HeaderValue,
    pub redactor: Redactor,
}

/// The tokens of one destination. All attempts share one request for a new one.
pub struct Tokens {
    request: Request,
    redactor: Redactor,
    last: Mutex<Option<Fetched>>,
    /// Whether the token endpoint's last decision was to refuse the client.
    is_refused: AtomicBool,
}

/// The result of the last token request. A failure is kept too, so that attempts do not flood the token endpoint.
struct Fetched {
    result: Result<Arc<Token>, Setback>,
    at: Instant,
    lasts: Duration,
}

impl Tokens {
    pub fn new(oauth: &OAuth, secret: &Secret) -> Result<Self, Obstacle> {
        let value = |key| {
            let value = secret.get(key).filter(|value| !value.is_empty());
            value.ok_or_else(|| Cause::OAuthSecret.with(format!("cannot use oauth.secret: it needs the key {key}")))
        };
        let id = value(ID_KEY)?;
        let password = value(SECRET_KEY)?;
        let url = Url::parse(&oauth.token_url)
            .map_err(|error| Cause::Settings.with(format!("oauth.tokenUrl is invalid: {error}")))?;

        let mut request = Request::new(Method::POST, url);
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "client_credentials").extend_pairs(&oauth.parameters);
        if oauth.authentication == Some(ClientAuthentication::Form) {
            form.append_pair("client_id", id).append_pair("client_secret", password);
        } else {
            let pair = [id, password].map(|text| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>());
            let basic = format!("Basic {}", BASE64_STANDARD.encode(pair.join(":")));
            request.headers_mut().insert(AUTHORIZATION, sensitive(&basic).expect("Base64 is valid in a header"));
        }
        let fixed = [(CONTENT_TYPE, FORM), (ACCEPT, "application/json"), (ACCEPT_ENCODING, "identity")];
        request.headers_mut().extend(fixed.map(|(name, value)| (name, HeaderValue::from_static(value))));
        *request.body_mut() = Some(form.finish().into());
        let redactor =
            Redactor::new([password.as_str()].into_iter()).map_err(|problem| Cause::OAuthSecret.with(problem))?;
        Ok(Tokens { request, redactor, last: Mutex::new(None), is_refused: AtomicBool::new(false) })
    }

    /// Returns true if the token endpoint has refused the client, and has not accepted it since.
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Ordering::Relaxed)
    }

    /// Returns a token. If the destination has just `refused` one, the result is a later token where that is possible.
    pub async fn get(
        &self,
        connections: &Connections,
        refused: Option<&Arc<Token>>,
        deadline: Instant,
    ) -> Result<Arc<Token>, Setback> {
        let waited = tokio::time::timeout_at(deadline.into(), self.last.lock()).await;
        let mut last = waited.map_err(|_| failure("the token endpoint has not answered in time"))?;
        if let Some(Fetched { result, at, lasts }) = &*last {
            let is_refused = match (result, refused) {
                (Ok(token), Some(refused)) => Arc::ptr_eq(token, refused),
                _ => false,
            };
            let reuse_for = if is_refused { TOKEN_INTERVAL_MIN.min(*lasts) } else { *lasts };
            if at.elapsed() < reuse_for {
                return result.clone();
            }
        }

        // A token's lifetime counts from before the request, because it may be issued at any moment after that.
        let at = Instant::now();
        let request = self.request.try_clone().expect("the body is in memory");
        let fetched = match connections.exchange(request, deadline).await {
            Ok(response) => self.read(response),
            Err(ExchangeError::Transient(setback) | ExchangeError::Permanent(setback)) => Err(failure(&setback.cause)),
        };
        let fetched = match fetched {
            Ok((token, lasts)) => Fetched { result: Ok(Arc::new(token)), at, lasts },
            Err(setback) => {
                let lasts = setback.retry_after.unwrap_or_default().clamp(TOKEN_INTERVAL_MIN, TOKEN_AGE_MAX);
                Fetched { result: Err(setback), at: Instant::now(), lasts }
            }
        };
        last.insert(fetched).result.clone()
    }

    /// Returns the token in a response, and the time for which to use it. That ends before the token does.
    fn read(&self, response: HttpResponse) -> Result<(Token, Duration), Setback> {
        let status = response.status;
        let json = serde_json::from_slice::<Value>(&response.body).unwrap_or_default();
        let token = json["access_token"].as_str().unwrap_or_default();
        let is_success = (200..300).contains(&status);
        // An endpoint that is down or busy says nothing about the credentials.
        let is_refused = matches!(status, 400 | 401 | 403);
        if is_success || is_refused {
            self.is_refused.store(is_refused, Ordering::Relaxed);
        }
        if !is_success || token.is_empty() {
            let error = json["error"].as_str().map_or("no access_token".to_owned(), |error| self.redactor.text(error));
            let retry_after = match Outcome::of(response, &Policy::default(), SystemTime::now()) {
                Outcome::Retry(setback) => setback.retry_after,
                _ => None,
            };
            return Err(Setback { retry_after, ..failure(&format!("status {status} ({error:.60})")) });
        }

        let bearer = format!("Bearer {token}");
        let (Some(authorization), Ok(redactor)) = (sensitive(&bearer), Redactor::new([token].into_iter())) else {
            return Err(failure("the access_token does not fit into a header"));
        };
        // Some providers send the number as a string.
        let seconds = json["expires_in"].as_f64().or_else(|| json["expires_in"].as_str()?.parse().ok());
        let with_margin = seconds.and_then(|seconds| Duration::try_from_secs_f64(0.9 * seconds).ok());
        let lasts = match with_margin {
            Some(lasts) if !lasts.is_zero() => lasts.min(TOKEN_AGE_MAX),
            _ => TOKEN_AGE_MAX,
        };
        Ok((Token { authorization, redactor }, lasts))
    }
}

fn sensitive(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn failure(cause: &str) -> Setback {
    Setback::new(format!("cannot get an OAuth token: {cause}"), false)
}
