//! A fake Kubernetes API server for tests. It returns scripted responses and records every request.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::{Request, Response};
use kube::Client;
use kube::client::Body;
use kube::runtime::events::{Recorder, Reporter};
use serde_json::{Value, json};

use crate::cluster::context::Context;
use crate::cluster::metrics::Metrics;
use crate::cluster::rollout_limit::RolloutLimiter;
use crate::model::validate::Defaults;

/// A scripted response.
#[derive(Clone, Debug)]
pub enum Reply {
    /// 200 with this object.
    Ok(Value),
    /// 404 Not Found.
    NotFound,
    /// 403 Forbidden.
    Forbidden,
    /// 409 Conflict.
    Conflict,
    /// 429 Too Many Requests, which is also how a disruption budget rejects an eviction.
    TooManyRequests,
    /// A failure with this status code, reason and message.
    Failure(u16, &'static str, String),
}

/// The fake server and a client connected to it.
pub struct FakeApi {
    client: Client,
    requests: Arc<Mutex<Vec<(String, Value)>>>,
}

impl FakeApi {
    /// Creates a server that calls `respond` with each request's method and path, including the query.
    pub fn new(respond: impl Fn(&str, &str) -> Reply + Clone + Send + 'static) -> Self {
        let requests = Arc::new(Mutex::new(vec![]));
        let log = requests.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let (respond, log) = (respond.clone(), log.clone());
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect_bytes().await?;
                let path = head.uri.path_and_query().map(ToString::to_string).unwrap_or_default();
                let line = format!("{} {}", head.method, path.trim_end_matches('?'));
                log.lock().expect("never poisoned").push((line, serde_json::from_slice(&body).unwrap_or_default()));
                let (code, body) = match respond(head.method.as_str(), path.trim_end_matches('?')) {
                    Reply::Ok(object) => (200, object),
                    Reply::NotFound => failure(404, "NotFound"),
                    Reply::Forbidden => failure(403, "Forbidden"),
                    Reply::Conflict => failure(409, "Conflict"),
                    Reply::TooManyRequests => failure(429, "TooManyRequests"),
                    Reply::Failure(code, reason, message) => failure_with(code, reason, &message),
                };
                let response = Response::builder().status(code).body(Body::from(body.to_string().into_bytes()));
                Ok::<_, kube::Error>(response.expect("a response"))
            }
        });
        FakeApi { client: Client::new(service, "apps"), requests }
    }

    /// Returns the requests so far, in order, each as "METHOD path" and its body.
    pub fn requests(&self) -> Vec<(String, Value)> {
        self.requests.lock().expect("never poisoned").clone()
    }

    /// Returns a context whose clients use this server.
    pub fn context(&self) -> Context {
        let reporter = Reporter { controller: "test".into(), instance: None };
        Context {
            client: self.client.clone(),
            no_retry: self.client.clone(),
            recorder: Recorder::new(self.client.clone(), reporter),
            defaults: Defaults { image: "localhost/lockstep:test".into(), assigned_ids: false },
            allowed_registries: vec![],
            poll: Duration::from_secs(10),
            metrics: Metrics::default(),
            rollouts: RolloutLimiter::new(4).into(),
            event_lists: crate::cluster::events::EventLists::default(),
            nodes: Default::default(),
            fetch_slots: Default::default(),
            backups: Default::default(),
        }
    }
}

fn failure(code: u16, reason: &str) -> (u16, Value) {
    failure_with(code, reason, reason)
}

fn failure_with(code: u16, reason: &str, message: &str) -> (u16, Value) {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "reason": reason, "code": code,
        "message": message,
    });
    (code, status)
}
