//! A security token service that knows one role, and the credentials that it has issued.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::HeaderMap;
use jiff::Timestamp;

use crate::{ROLE, Reply};

/// The start of the ids of issued keys. Their number follows.
pub(crate) const KEY_PREFIX: &str = "session-";

#[derive(Default)]
pub(crate) struct TokenService {
    /// The token that is accepted, and the lifetime of its credentials.
    pub trusted: Option<(String, Duration)>,
    /// The expiry of each key.
    pub sessions: Vec<Timestamp>,
}

impl TokenService {
    /// Answers a call of AssumeRoleWithWebIdentity. Like some real services, it quotes a token that it refuses.
    pub fn assume_role(&mut self, form: &[u8]) -> Reply {
        let fields: BTreeMap<_, _> = form_urlencoded::parse(form).collect();
        let field = |name: &str| fields.get(name).map_or("", |value| value);
        if [field("Action"), field("Version")] != ["AssumeRoleWithWebIdentity", "2011-06-15"]
            || field("RoleSessionName").len() < 2
        {
            return Reply::error(400, "ValidationError", "");
        }
        let Some((_, lifetime)) = self.trusted.as_ref().filter(|(token, _)| token == field("WebIdentityToken")) else {
            return Reply::error(400, "InvalidIdentityToken", &format!("{} is unknown", field("WebIdentityToken")));
        };
        if field("RoleArn") != ROLE {
            return Reply::error(403, "AccessDenied", "Not authorized");
        }
        let (number, expiry) = (self.sessions.len(), Timestamp::now() + *lifetime);
        self.sessions.push(expiry);
        let body = format!(
            "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
             <AccessKeyId>{KEY_PREFIX}{number}</AccessKeyId><SecretAccessKey>{}</SecretAccessKey>\
             <SessionToken>token/{number}</SessionToken><Expiration>{expiry}</Expiration>\
             </Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>",
            crate::SECRET_KEY
        );
        Reply { status: 200, header: None, body }
    }

    /// Refuses a request whose key was issued here, if it has expired or lacks its session token.
    pub fn check(&self, headers: &HeaderMap) -> Option<Reply> {
        let key = headers.get("authorization")?.to_str().ok()?.split_once(KEY_PREFIX)?.1;
        let number: usize = key.split_once('/')?.0.parse().ok()?;
        if headers.get("x-amz-security-token").is_none_or(|token| *token != format!("token/{number}")) {
            return Some(Reply::error(400, "InvalidToken", ""));
        }
        self.sessions
            .get(number)
            .is_none_or(|at| *at <= Timestamp::now())
            .then(|| Reply::error(400, "ExpiredToken", ""))
    }
}
