//! Sends a message to its destination once. Everything that comes back passes the [`Redactor`].

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use lockstep_api::resource::Destination;
use lockstep_delivery_queue::{Outcome, Policy, Setback};
use lockstep_types::outbox::{BODY_BYTES_MAX, HttpResponse, Message};
use reqwest::header::AUTHORIZATION;

use crate::connections::{Connections, ExchangeError};
use crate::oauth::{Token, Tokens};
use crate::redact::Redactor;
use crate::request::{Template, key_form};
use crate::secrets::Secrets;

/// A destination with one version of its Secrets, and the connections to it.
pub struct Endpoint {
    policy: Policy,
    template: Template,
    connections: Connections,
    tokens: Option<Tokens>,
    redactor: Redactor,
}

/// Returns the settings of a destination that its queue needs.
pub fn policy(destination: &Destination) -> Result<Policy, String> {
    let retry = &destination.retry;
    Ok(Policy {
        concurrency: destination.concurrency.max(1) as usize,
        timeout: destination.timeout()?,
        initial_delay: retry.initial_delay()?,
        max_delay: retry.max_delay()?,
        max_attempts: retry.max_attempts.map(i32::unsigned_abs),
        key_lifetime: destination.key_lifetime()?,
        key_form: key_form(destination),
        statuses: retry
            .statuses
            .as_ref()
            .map(|statuses| statuses.iter().filter_map(|status| u16::try_from(*status).ok()).collect()),
        is_lockstep: destination.is_lockstep(),
        has_credentials: destination.headers_secret.is_some() || destination.oauth.is_some(),
    })
}

impl Endpoint {
    /// Blocks while it reads the system's CAs.
    pub fn new(destination: &Destination, secrets: &Secrets) -> Result<Self, String> {
        let policy = policy(destination)?;
        let template = Template::new(destination, &secrets.headers)?;
        let oauth = destination.oauth.as_ref();
        if oauth.is_some() && template.secret_headers.contains_key(AUTHORIZATION) {
            return Err("cannot use the key Authorization of the headersSecret: oauth sets that header".to_owned());
        }
        let is_https = |url: &str| url.starts_with("https:");
        let needs_tls = is_https(&destination.url) || oauth.is_some_and(|oauth| is_https(&oauth.token_url));
        let tls = needs_tls.then(|| secrets.tls.clone());
        Ok(Endpoint {
            connections: Connections::new(tls, policy.timeout_max())?,
            tokens: oauth.map(|oauth| Tokens::new(oauth, &secrets.oauth)).transpose()?,
            redactor: Redactor::new(secrets.headers.values().map(String::as_str))?,
            policy,
            template,
        })
    }

    /// Makes an attempt, which starts at `started` and may take `timeout`.
    pub async fn attempt(&self, message: &Message, started: Instant, timeout: Duration) -> Outcome {
        let redact = |setback: Setback| Setback { cause: self.redactor.text(&setback.cause), ..setback };
        let outcome = match self.send_with_token(message, started + timeout).await {
            Ok(response) => Outcome::of(response, &self.policy, SystemTime::now()),
            Err(ExchangeError::Transient(setback)) => Outcome::Retry(redact(setback)),
            Err(ExchangeError::Permanent(setback)) => Outcome::Failure(redact(setback)),
        };
        if let Outcome::Retry(_) = outcome {
            self.connections.note_failure().await;
        }
        outcome
    }

    /// A token can be revoked before it expires. The request that it fails has not acted, so it is repeated at once.
    async fn send_with_token(&self, message: &Message, deadline: Instant) -> Result<HttpResponse, ExchangeError> {
        let Some(tokens) = &self.tokens else { return self.send(message, None, deadline).await };
        let token = tokens.get(&self.connections, None, deadline).await.map_err(ExchangeError::Transient)?;
        let response = self.send(message, Some(&token), deadline).await?;
        if response.status != 401 {
            return Ok(response);
        }
        let next = tokens.get(&self.connections, Some(&token), deadline).await.map_err(ExchangeError::Transient)?;
        // A token that has only just been fetched is not replaced, and it would be refused again.
        if Arc::ptr_eq(&next, &token) {
            return Ok(response);
        }
        self.send(message, Some(&next), deadline).await
    }

    /// Makes one exchange, and removes the secrets from its response.
    async fn send(
        &self,
        message: &Message,
        token: Option<&Token>,
        deadline: Instant,
    ) -> Result<HttpResponse, ExchangeError> {
        let mut request =
            self.template.request(message).map_err(|cause| ExchangeError::Permanent(Setback::new(cause, false)))?;
        if let Some(token) = token {
            // Like a secret header, the token replaces a header that the machine has set.
            request.headers_mut().insert(AUTHORIZATION, token.authorization.clone());
        }
        let mut response = self.connections.exchange(request, deadline).await?;

        response.headers.retain(|(name, _)| !self.template.secret_headers.contains_key(name));
        if response.body.len() > BODY_BYTES_MAX {
            // Redaction could shorten a partial body until it passes for a whole one.
            response.body = vec![0; BODY_BYTES_MAX + 1].into();
        }
        for redactor in [&self.redactor].into_iter().chain(token.map(|token| &token.redactor)) {
            response.body = redactor.bytes(&response.body).into();
            for (name, value) in &mut response.headers {
                *name = redactor.text(&*name);
                *value = redactor.text(&*value);
            }
        }
        Ok(response)
    }
}
