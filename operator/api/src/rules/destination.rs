//! The validation rules of `spec.stateMachine.wasm.destinations`.
//!
//! The API server multiplies the cost of a rule by the longest possible list and string, so each of them has a bound.

use super::Rule;

/// Expands to the condition that a field is a duration with one unit.
macro_rules! is_duration {
    ($field:literal) => {
        concat!($field, ".matches('^[1-9][0-9]{0,5}(ms|s|m|h)$')")
    };
}

/// The condition that a field is a URL without a query or credentials.
const IS_URL: &str = concat!(
    r"self.matches('^https?://([-._a-zA-Z0-9]+|\\[[0-9a-fA-F:.]+\\])",
    "(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?",
    "(/[-._~%!$&()*+,;=:@/a-zA-Z0-9]*)?$')",
);

/// Limits the number of destinations. Only the API server checks the same limit in the schema.
pub const COUNT: Rule = ("self.size() <= 32", "a service can have at most 32 destinations");
/// Requires the names to differ.
pub const UNIQUE: Rule = (
    "self.size() > 32 || self.all(a, self.exists_one(b, a.name == b.name))",
    "two destinations have the same name: rename or remove one",
);
/// Checks the name of a destination.
pub const NAME: Rule =
    ("self.matches('^[-._a-zA-Z0-9]+$')", "name must consist of letters, digits, '-', '_' and '.', such as payments");
/// Checks the URL. A message's path is appended to it, so it has no query.
pub const URL: Rule = (
    IS_URL,
    "url must be http:// or https:// with a host and optionally a port and a path, such as \
     https://api.example.com/v1; it can have no query, and credentials belong in headersSecret",
);
/// Allows `tlsSecret` only where it has an effect.
pub const TLS: Rule = (
    "!has(self.tlsSecret) || self.url.startsWith('https://')",
    "tlsSecret needs a url with https://: change the url, or remove tlsSecret",
);
/// Limits the range of `timeout`.
pub const TIMEOUT: Rule = (
    concat!(is_duration!("self"), " && duration(self) <= duration('1h')"),
    "timeout must be a whole number with the unit ms, s, m or h, from 1ms to 1h; the default is 30s",
);
/// Limits the range of `concurrency`.
pub const CONCURRENCY: Rule = ("self >= 1 && self <= 1024", "concurrency must be from 1 to 1024; the default is 64");
/// Limits the range of `retry.initialDelay` and `retry.maxDelay`.
pub const DELAY: Rule = (
    concat!(is_duration!("self"), " && duration(self) <= duration('24h')"),
    "a delay must be a whole number with the unit ms, s, m or h, from 1ms to 24h",
);
/// Keeps the two delays in order.
pub const DELAYS_ORDERED: Rule = (
    concat!(
        concat!("!", is_duration!("self.initialDelay"), " || !", is_duration!("self.maxDelay")),
        " || duration(self.initialDelay) <= duration(self.maxDelay)",
    ),
    "initialDelay must not exceed maxDelay; their defaults are 1s and 5m",
);
/// Requires `retry.maxAttempts` to be positive.
pub const ATTEMPTS: Rule = ("self >= 1", "maxAttempts must be at least 1; omit it to retry without a limit");
/// Checks `retry.statuses`.
pub const STATUSES: Rule =
    ("self.size() <= 200 && self.all(s, s >= 400 && s <= 599)", "statuses must be from 400 to 599");
/// Checks `oauth.tokenUrl`.
pub const TOKEN_URL: Rule = (
    IS_URL,
    "tokenUrl must be http:// or https:// with a host and optionally a port and a path; a query belongs in parameters",
);
/// Keeps the credentials and the grant out of `oauth.parameters`.
pub const PARAMETERS: Rule = (
    "!('grant_type' in self) && !('client_id' in self) && !('client_secret' in self)",
    "the worker sets grant_type, and takes client_id and client_secret from the Secret: remove them from parameters",
);
/// Checks `idempotency.header`.
pub const KEY_HEADER: Rule = (
    concat!(
        "self.matches('^[-_a-zA-Z0-9]+$') && !self.matches('(?i)^(authorization|connection|expect|forwarded|host|",
        "keep-alive|te|trailer|upgrade|x-(original|rewrite)-url|(accept|content|proxy|transfer|x-forwarded)-.*)$')",
    ),
    "header must consist of letters, digits, '-' and '_', such as PayPal-Request-Id, and cannot be one with a meaning \
     in HTTP, such as Host or Authorization",
);
/// Checks `idempotency.field`.
pub const KEY_FIELD: Rule = (
    "self.matches('^[-_a-zA-Z0-9]+$')",
    "field must be a top-level name of letters, digits, '-' and '_', such as idempotency_key",
);
/// Checks `idempotency.lifetime`.
pub const LIFETIME: Rule = (
    concat!("self == '0s' || ", is_duration!("self")),
    "lifetime must be 0s, or a whole number of up to six digits with the unit ms, s, m or h; the default is 6h",
);
/// Allows the settings for keys and statuses only where they have an effect.
pub const ONLY_HTTP: Rule = (
    concat!(
        "!(has(self.idempotency) || has(self.retry) && has(self.retry.statuses)) || ",
        "(has(self.type) ? self.type == 'HTTP' : !self.url.matches('^https?://[^/]*/v1/call(/|$)'))",
    ),
    "a Lockstep service has its own rules for keys and statuses: remove idempotency and retry.statuses",
);
