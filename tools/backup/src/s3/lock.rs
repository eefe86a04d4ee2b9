//! The retention of an object in a bucket with Object Lock.
//!
//! `object_store` has no calls for it, but passes extensions to the transport and back. A response has the object's
//! [`Lock`] as an extension, and a put with that extension becomes `PutObjectRetention`. Both thus get the usual
//! encoding of names, and the usual retries.

use jiff::Timestamp;
use object_store::client::{HttpRequest, HttpResponse};
use reqwest::header::{CONTENT_LENGTH, ETAG, HeaderValue};

/// The protection of the current version of an object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lock {
    /// Whether not even an administrator can lift it. The other mode is governance.
    is_compliance: bool,
    pub until: Timestamp,
}

impl Lock {
    /// Returns whether this lock protects at least as well as another.
    pub fn covers(self, other: Lock) -> bool {
        self.until >= other.until && (self.is_compliance || !other.is_compliance)
    }

    /// Returns the lock that a response reports. S3 omits it unless the caller has `s3:GetObjectRetention`.
    pub(super) fn of(response: &HttpResponse) -> Option<Self> {
        let header = |name| response.headers().get(name)?.to_str().ok();
        let is_compliance = header("x-amz-object-lock-mode")?.eq_ignore_ascii_case("compliance");
        let until = header("x-amz-object-lock-retain-until-date")?.parse().ok()?;
        Some(Lock { is_compliance, until })
    }

    /// Turns the put of an object into the request that gives it this lock.
    pub(super) fn rewrite(self, put: &mut HttpRequest) {
        let mode = if self.is_compliance { "COMPLIANCE" } else { "GOVERNANCE" };
        let until = self.until;
        let document = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">\
             <Mode>{mode}</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>"
        );
        *put.uri_mut() = format!("{}?retention", put.uri()).parse().expect("a put has no query");
        put.headers_mut().insert(CONTENT_LENGTH, document.len().into());
        *put.body_mut() = document.into();
    }

    /// Makes the response to that request pass for that of a put.
    pub(super) fn complete(response: &mut HttpResponse) {
        response.headers_mut().insert(ETAG, HeaderValue::from_static("\"\""));
    }
}
