//! A payment provider that fails in the ways that real ones document, and keeps books of what it has done.
//!
//! | Like | Key | Rules |
//! |---|---|---|
//! | Stripe | `Idempotency-Key` | Stores the first result, even a 500, and marks repeats. Throttles before it reads the key. |
//! | PayPal | `PayPal-Request-Id` | Needs an OAuth token, which expires. Repeats results without a mark. |
//! | Square | `idempotency_key` in the body | Repeats results without a mark. |
//! | GitHub | None | Acts on every request. Throttles with 403. |
//!
//! Each one forgets its keys, loses responses, answers 409 while a key is in use, and sits behind a gateway that
//! sometimes refuses a request by itself.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::mock::{HANG_UP, Mock, Request, response};

/// The Basic form of the client `shop` with the secret `s3cret/+`.
const CLIENT: &str = "Basic c2hvcDpzM2NyZXQlMkYlMkI=";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Like {
    Stripe,
    PayPal,
    Square,
    GitHub,
    /// Stripe's keys with PayPal's tokens and GitHub's throttling.
    All,
}

#[derive(Clone, Copy)]
pub struct Rules {
    pub like: Like,
    pub key_lifetime: Duration,
    pub token_lifetime: Duration,
    /// How long a slow request runs. A retry meets it only if that is longer than the worker's delay.
    pub slow: Duration,
    /// The percentage of requests that meet each kind of fault.
    pub fault_percent: u32,
}

/// What has happened to one order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub charges: u32,
    pub refunds: u32,
}

pub struct Books {
    pub orders: HashMap<String, Entry>,
    /// How often each fault has occurred.
    pub faults: BTreeMap<&'static str, u32>,
    rules: Rules,
    random: StdRng,
    /// When each key was first used, until when its request runs, and its status.
    keys: HashMap<String, (Instant, Instant, u16)>,
    tokens: Vec<Instant>,
}

pub struct Provider {
    mock: Mock,
    books: Arc<Mutex<Books>>,
}

impl Provider {
    pub fn new(rules: Rules) -> Self {
        let (orders, faults, keys, tokens) = Default::default();
        let books =
            Arc::new(Mutex::new(Books { orders, faults, rules, random: StdRng::seed_from_u64(1), keys, tokens }));
        let shared = books.clone();
        Provider { mock: Mock::new(move |request| shared.lock().unwrap().serve(request)), books }
    }

    pub fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap()
    }

    /// Returns the destination for this provider, whose OAuth Secret is `client`.
    pub fn destination(&self, name: &str) -> Value {
        let (Rules { like, key_lifetime, .. }, url) = (self.books().rules, &self.mock.url);
        let mut destination = crate::app::destination(name, url);
        destination["idempotency"] = json!({"lifetime": format!("{}s", key_lifetime.as_secs())});
        match like {
            Like::PayPal => destination["idempotency"]["header"] = json!("PayPal-Request-Id"),
            Like::Square => destination["idempotency"]["field"] = json!("idempotency_key"),
            Like::GitHub => destination["idempotency"]["lifetime"] = json!("0s"),
            Like::Stripe | Like::All => {}
        }
        if matches!(like, Like::PayPal | Like::All) {
            destination["oauth"] =
                json!({"tokenUrl": format!("{url}/token"), "secret": "client", "parameters": {"scope": "pay"}});
        }
        destination
    }
}

impl Books {
    fn count(&mut self, fault: &'static str, has_occurred: bool) -> bool {
        *self.faults.entry(fault).or_default() += u32::from(has_occurred);
        has_occurred
    }

    fn has(&mut self, fault: &'static str) -> bool {
        let has_occurred = self.random.random_ratio(self.rules.fault_percent, 100);
        self.count(fault, has_occurred)
    }

    fn serve(&mut self, request: &Request) -> String {
        let like = self.rules.like;
        if request.path == "/token" {
            assert_eq!(
                (&*request.header("authorization"), &*request.body),
                (CLIENT, "grant_type=client_credentials&scope=pay")
            );
            self.tokens.push(Instant::now());
            // The token ends before the time that it announces, as a revoked one does.
            let token = json!({"access_token": format!("token-{}", self.tokens.len() - 1), "token_type": "Bearer", "expires_in": 3600});
            return response(200, &[], &token.to_string());
        }
        if matches!(like, Like::PayPal | Like::All) {
            let token =
                request.header("authorization").strip_prefix("Bearer token-").unwrap().parse::<usize>().unwrap();
            if self.count("expired token", self.tokens[token].elapsed() > self.rules.token_lifetime) {
                return response(401, &[], r#"{"error":"invalid_token"}"#);
            }
        }
        if self.has("gateway") {
            return response(403, &["content-type: text/html"], "Forbidden");
        }
        if self.has("throttled") {
            return match like {
                Like::GitHub => response(403, &["x-ratelimit-remaining: 0", "x-ratelimit-reset: 0"], "{}"),
                Like::All => response(403, &["retry-after: 0"], "You have exceeded a secondary rate limit"),
                _ => response(429, &[], "{}"),
            };
        }
        let reply = self.execute_once(request);
        if self.has("lost response") { HANG_UP.to_owned() } else { reply }
    }

    fn execute_once(&mut self, request: &Request) -> String {
        let (like, now) = (self.rules.like, Instant::now());
        let body: Value = serde_json::from_str(&request.body).unwrap();
        let key = match like {
            Like::Stripe | Like::All => request.header("idempotency-key"),
            Like::PayPal => request.header("paypal-request-id"),
            Like::Square => body["idempotency_key"].as_str().unwrap().to_owned(),
            Like::GitHub => format!("request {}", self.keys.len()),
        };
        assert!((1..=45).contains(&key.len()), "{key:?}");
        let stores_errors = matches!(like, Like::Stripe | Like::All);
        match self.keys.get(&key).copied().filter(|(used, ..)| now < *used + self.rules.key_lifetime) {
            Some((_, until, _)) if self.count("conflict", now < until) => return response(409, &[], "{}"),
            Some((.., status)) if stores_errors => {
                self.count("stored 500", status == 500);
                return response(status, &["idempotent-replayed: true", "stripe-should-retry: false"], "{}");
            }
            Some((.., status)) => return response(status, &[], "{}"),
            None => {}
        }
        // A 500 says nothing about the effect.
        let (is_broken, is_declined) = (self.has("500"), self.has("declined"));
        let entry = self.orders.entry(body["order"].as_str().unwrap().to_owned()).or_default();
        let status = match &*request.path {
            "/charges" if is_declined => 402,
            "/charges" => {
                entry.charges += 1;
                201
            }
            _ if entry.charges == 0 => 404,
            _ => {
                entry.refunds += 1;
                200
            }
        };
        let is_slow = self.has("slow");
        let until = if is_slow { now + self.rules.slow } else { now };
        self.keys.insert(key, (now, until, if is_broken && stores_errors { 500 } else { status }));
        response(
            if is_slow {
                504
            } else if is_broken {
                500
            } else {
                status
            },
            &[],
            "{}",
        )
    }
}
