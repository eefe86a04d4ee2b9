//! What keeps the worker from using a destination.

/// The kind of an obstacle. The metrics show it, and the operator reads it there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    SecretUnreadable,
    HeadersSecret,
    TlsSecret,
    OAuthSecret,
    Settings,
    /// The token endpoint has refused the last request for a token.
    TokenRefused,
    /// The last exchange has failed in TLS.
    TlsHandshake,
}

impl Cause {
    /// Returns the value of the label `cause`.
    pub fn label(self) -> &'static str {
        match self {
            Cause::SecretUnreadable => "secret_unreadable",
            Cause::HeadersSecret => "headers_secret",
            Cause::TlsSecret => "tls_secret",
            Cause::OAuthSecret => "oauth_secret",
            Cause::Settings => "settings",
            Cause::TokenRefused => "token_refused",
            Cause::TlsHandshake => "tls_handshake",
        }
    }

    /// Returns an obstacle of this kind.
    pub fn with(self, detail: impl Into<String>) -> Obstacle {
        Obstacle { cause: self, detail: detail.into() }
    }
}

/// The reason why a destination cannot be loaded.
#[derive(Clone, Debug)]
pub struct Obstacle {
    pub cause: Cause,
    /// The text for the log. It may name a key of a Secret, but never has a value.
    pub detail: String,
}
