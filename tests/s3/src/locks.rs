//! The retention dates of a bucket with Object Lock. Only the newest version of each object has one here.

use std::collections::BTreeMap;

use hyper::header::HeaderValue;
use hyper::{HeaderMap, Method};
use jiff::Timestamp;

use crate::{Reply, Seen};

const MODE: &str = "COMPLIANCE";

pub(crate) struct Locks {
    /// The date that an upload gets.
    pub default: Timestamp,
    /// The date for each path.
    pub dates: BTreeMap<String, Timestamp>,
}

impl Locks {
    /// Serves `PutObjectRetention`.
    pub fn extend(&mut self, request: &Seen, document: &str) -> Reply {
        let element = |name: &str| document.split_once(&format!("<{name}>"))?.1.split('<').next();
        let is_valid = element("Mode") == Some(MODE) && !request.headers.contains_key("x-amz-server-side-encryption");
        let Some(date) = element("RetainUntilDate").and_then(|date| date.parse().ok()).filter(|_| is_valid) else {
            return Reply::error(400, "InvalidArgument", "");
        };
        if self.dates.get(request.uri.path()).is_some_and(|current| *current > date) {
            return Reply::error(403, "AccessDenied", "");
        }
        self.dates.insert(request.uri.path().to_owned(), date);
        Reply { status: 200, header: None, body: String::new() }
    }

    /// Notes another request that has succeeded, and completes the headers of its response.
    pub fn observe(&mut self, request: &Seen, headers: &mut HeaderMap) {
        let path = request.uri.path();
        if request.method == Method::PUT {
            self.dates.insert(path.to_owned(), self.default);
        } else if request.method == Method::DELETE {
            self.dates.remove(path);
            headers.insert("x-amz-delete-marker", HeaderValue::from_static("true"));
        } else if let Some(date) = self.dates.get(path) {
            headers.insert("x-amz-object-lock-mode", HeaderValue::from_static(MODE));
            headers.insert("x-amz-object-lock-retain-until-date", date.to_string().try_into().expect("a header"));
        }
    }
}
