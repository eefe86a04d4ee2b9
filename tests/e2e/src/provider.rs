//! A payment provider for the example order service. A pod runs it from this binary.
//!
//! Like a real one, it needs a secret header, and charges once for each idempotency key. While it is failing, it still
//! charges but answers 503, so a retry with another key would charge twice.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::TcpListener;

use crate::client_pod::pod;
use crate::cluster::CLIENT_IMAGE;
use crate::forward::Forward;
use crate::scope::Scope;
use crate::{Result, process};

/// The flag that makes this binary act as the provider.
pub const FLAG: &str = "--provider";
/// The value of the header `Authorization` that a charge needs.
pub const TOKEN: &str = "Bearer test-token";
const PORT: u16 = 8080;

/// What the provider has seen.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Ledger {
    /// The body of each charge, by its idempotency key.
    pub charges: BTreeMap<String, Value>,
    /// The number of answers with the status 503.
    pub failures: u64,
    /// The requests that no correct sender makes.
    pub mistakes: Vec<String>,
    is_failing: bool,
}

impl Ledger {
    fn charge(&mut self, path: &str, headers: &HeaderMap, body: &str) -> StatusCode {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let (key, charge) = (header("idempotency-key"), serde_json::from_str::<Value>(body).unwrap_or_default());
        let is_valid = path == "/api/charges" && header("authorization") == TOKEN && !key.is_empty();
        if !is_valid || *self.charges.entry(key.to_owned()).or_insert_with(|| charge.clone()) != charge {
            self.mistakes.push(format!("{path} {headers:?} {body}"));
            return StatusCode::BAD_REQUEST;
        }
        self.failures += u64::from(self.is_failing);
        if self.is_failing { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }
    }
}

/// Runs the server.
pub async fn serve() -> Result {
    let listener = TcpListener::bind(("0.0.0.0", PORT)).await?;
    Ok(axum::serve(listener, Router::new().fallback(respond).with_state(Arc::default())).await?)
}

async fn respond(
    ledger: State<Arc<Mutex<Ledger>>>,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> (StatusCode, String) {
    let mut ledger = ledger.lock().expect("never poisoned");
    let Some(is_failing) = uri.path().strip_prefix("/failing/") else {
        return (ledger.charge(uri.path(), &headers, &body), "{}".to_owned());
    };
    ledger.is_failing = is_failing == "true";
    (StatusCode::OK, serde_json::to_string(&*ledger).expect("the ledger serializes"))
}

/// Returns the URL of the provider in `scope`.
pub fn url(scope: &Scope) -> String {
    format!("http://provider.{}.svc:{PORT}/api", scope.namespace)
}

/// Starts the pod and its Service, and waits until it listens.
pub async fn start(scope: &Scope) -> Result {
    let probe = format!("readinessProbe: {{tcpSocket: {{port: {PORT}}}, periodSeconds: 1}}");
    let more = format!("    {probe}\n  terminationGracePeriodSeconds: 1\n");
    scope.apply(&pod("provider", CLIENT_IMAGE, &[FLAG], &more)).await?;
    scope.kubectl(&["expose", "pod", "provider", &format!("--port={PORT}")]).await?;
    scope.kubectl(&["wait", "--for=condition=Ready", "pod/provider", "--timeout=120s"]).await.map(drop)
}

/// Makes the provider fail or work, and returns its ledger.
pub async fn set_failing(scope: &Scope, is_failing: bool) -> Result<Ledger> {
    let forward = Forward::open(&scope.cluster, &scope.namespace, "pod/provider", PORT).await?;
    let url = format!("http://{}/failing/{is_failing}", forward.address);
    let arguments = ["--silent", "--show-error", "--fail", "--max-time", "20", "--noproxy", "*", "--data", "", &url];
    Ok(serde_json::from_str(&process::succeed("curl", &arguments, None).await?)?)
}
