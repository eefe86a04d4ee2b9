//! A fake Kubernetes API server for testing `kubectl lockstep`. It serves one service, whose pods are the replicas of a
//! `lockstep dev` process.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use futures::{SinkExt, StreamExt};
use k8s_openapi::ByteString;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::accept_hdr_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{ErrorResponse, Request, Response};

/// The contents of the fake cluster.
pub struct Cluster {
    /// The base port of `lockstep dev`.
    pub base: u16,
    /// The admin token in the service's Secret.
    pub token: String,
    /// The hash of the code that the resource names. `None` for a key-value service.
    pub code: Option<String>,
    /// The admin's credentials directory. It makes the service a Byzantine one with four replicas.
    pub credentials: Option<PathBuf>,
    /// The log of every pod.
    pub log: String,
    /// The waiting reason of the last pod's container, if any.
    pub waiting_reason: Option<&'static str>,
    /// The service's certificates, if it has any.
    pub tls: Option<Tls>,
}

/// The certificates of the fake cluster's service.
#[derive(Clone)]
pub struct Tls {
    /// The directory in which `lockstep dev` keeps them.
    pub directory: PathBuf,
    /// The value of `status.tls.clients`.
    pub clients: &'static str,
    /// False if every request for a Secret is forbidden.
    pub may_read_secrets: bool,
    /// The value of `status.tls.trustBundle`. With one, the admin's Secret has no CA, and the objects `roots` have it.
    pub bundle: Option<Value>,
    /// The last patch of the resource. The Secret `app` exists while there is one.
    pub applied: Arc<Mutex<Option<Value>>>,
}

impl Tls {
    fn secret(&self, holder: &str) -> Value {
        let file = |name: &str| ByteString(fs::read(self.directory.join(holder).join(name)).unwrap());
        let mut data = json!({"tls.crt": file("tls.crt"), "tls.key": file("tls.key")});
        if self.bundle.is_none() {
            data["ca.crt"] = json!(file("ca.crt"));
        }
        json!({"kind": "Secret", "apiVersion": "v1", "metadata": {}, "data": data})
    }

    fn roots(&self, kind: &str) -> Value {
        let pem = fs::read_to_string(self.directory.join("admin/ca.crt")).unwrap();
        let value = if kind == "Secret" { json!(ByteString(pem.into())) } else { json!(pem) };
        json!({"kind": kind, "apiVersion": "v1", "metadata": {}, "data": {kind: value}})
    }
}

/// Starts a server that runs until the test process exits, and returns the path of a kubeconfig for it.
pub fn serve(dir: &Path, cluster: Cluster) -> PathBuf {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    listener.set_nonblocking(true).unwrap();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (listener, cluster) = (tokio::net::TcpListener::from_std(listener).unwrap(), Arc::new(cluster));
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(connection(stream, cluster.clone()));
            }
        });
    });
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": format!("http://127.0.0.1:{port}")}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "apps"}}],
        "users": [{"name": "test", "user": {}}],
    });
    let file = dir.join(format!("kubeconfig-{port}"));
    fs::write(&file, config.to_string()).unwrap();
    file
}

async fn connection(mut stream: TcpStream, cluster: Arc<Cluster>) {
    let mut head = [0; 4096];
    let bytes = stream.peek(&mut head).await.unwrap();
    let head = String::from_utf8_lossy(&head[..bytes]).into_owned();
    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
    if path.contains("/portforward") {
        return forward(stream, &path, &cluster).await;
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0);
    let body_start = head.find("\r\n\r\n").map_or(bytes, |end| end + 4);
    let mut request = vec![0; body_start + length];
    stream.read_exact(&mut request).await.unwrap();
    if let Some(tls) = cluster.tls.as_ref().filter(|_| head.contains("application/apply-patch+yaml")) {
        *tls.applied.lock().unwrap() = serde_json::from_slice(&request[body_start..]).ok();
    }
    let is_forbidden = path.contains("/secrets/") && cluster.tls.as_ref().is_some_and(|tls| !tls.may_read_secrets);
    let (status, body) = match cluster.response(path.split('?').next().unwrap_or_default()) {
        _ if is_forbidden => (
            "403 Forbidden",
            json!({"kind": "Status", "status": "Failure", "reason": "Forbidden", "message": "forbidden", "code": 403})
                .to_string(),
        ),
        Some(body) => ("200 OK", body),
        None => (
            "404 Not Found",
            json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "message": "not found", "code": 404})
                .to_string(),
        ),
    };
    let length = body.len();
    let kind = if body.starts_with('{') { "application/json" } else { "text/plain" };
    let response = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    let _ = stream.write_all(response.as_bytes()).await;
}

/// Forwards one pod port over WebSocket. Each message starts with a channel byte: 0 for data and 1 for errors.
async fn forward(stream: TcpStream, path: &str, cluster: &Cluster) {
    let ordinal: u16 = path.split("/kv-").nth(1).and_then(|rest| rest.split('/').next()?.parse().ok()).unwrap();
    let port: u16 = path.split("ports=").nth(1).and_then(|rest| rest.split('&').next()?.parse().ok()).unwrap();
    let local_port = cluster.base + 10 * ordinal + (port - 7400);
    #[allow(clippy::result_large_err, reason = "tungstenite defines the signature")]
    let protocol = |_: &Request, mut response: Response| -> Result<Response, ErrorResponse> {
        response.headers_mut().insert("Sec-WebSocket-Protocol", "v4.channel.k8s.io".parse().unwrap());
        Ok(response)
    };
    let Ok(socket) = accept_hdr_async(stream, protocol).await else { return };
    let (mut to_client, mut from_client) = socket.split();
    let Ok(replica) = TcpStream::connect((Ipv4Addr::LOCALHOST, local_port)).await else { return };
    let [low, high] = port.to_le_bytes();
    for channel in [0, 1] {
        to_client.send(Message::Binary(vec![channel, low, high].into())).await.unwrap();
    }
    let (mut from_replica, mut to_replica) = replica.into_split();
    let mut buffer = vec![0; 1 << 16];
    loop {
        tokio::select! {
            message = from_client.next() => match message {
                Some(Ok(Message::Binary(bytes))) if bytes.first() == Some(&0) => {
                    if to_replica.write_all(&bytes[1..]).await.is_err() {
                        return;
                    }
                }
                Some(Ok(Message::Close(_)) | Err(_)) | None => return,
                Some(Ok(_)) => {}
            },
            read = from_replica.read(&mut buffer) => match read {
                Ok(0) | Err(_) => {
                    let _ = to_client.send(Message::Close(None)).await;
                    return;
                }
                Ok(bytes) => {
                    let framed = [&[0], &buffer[..bytes]].concat();
                    if to_client.send(Message::Binary(framed.into())).await.is_err() {
                        return;
                    }
                }
            },
        }
    }
}

impl Cluster {
    fn response(&self, path: &str) -> Option<String> {
        let list = |items: Vec<Value>| json!({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": items});
        let core = path.strip_prefix("/api/v1/namespaces/apps/");
        let of_services = path.strip_prefix("/apis/lockstep.dev/v1alpha1/namespaces/apps/replicatedservices");
        let value = match (core, of_services) {
            (_, Some("")) => list(vec![self.service()]),
            (_, Some("/kv")) => self.service(),
            (Some("configmaps/roots"), _) => self.tls.as_ref()?.roots("ConfigMap"),
            (Some("secrets/roots"), _) => self.tls.as_ref()?.roots("Secret"),
            (Some("pods"), _) => {
                list((0..3 + u16::from(self.credentials.is_some())).map(|ordinal| self.pod(ordinal)).collect())
            }
            (Some("secrets/kv-admin-key"), _) => {
                let file = |name: &str| Some(ByteString(fs::read(self.credentials.as_ref()?.join(name)).ok()?));
                json!({"kind": "Secret", "apiVersion": "v1", "metadata": {"name": "kv-admin-key"},
                       "data": {"genesis.json": file("genesis.json")?, "key.pem": file("key.pem")?}})
            }
            (Some("secrets/kv.lockstep-admin"), _) => self.tls.as_ref()?.secret("admin"),
            (Some("secrets/app"), _) => {
                self.tls.as_ref().filter(|tls| tls.applied.lock().unwrap().is_some())?.secret("clients/app")
            }
            (Some("secrets/kv-admin"), _) => {
                let token = ByteString(self.token.clone().into_bytes());
                json!({"kind": "Secret", "apiVersion": "v1", "metadata": {"name": "kv-admin"},
                       "data": {"token": token}})
            }
            (Some(rest), _) if rest.ends_with("/log") => return Some(self.log.clone()),
            (Some("persistentvolumeclaims" | "events" | "services"), _) => list(vec![]),
            _ if path.starts_with("/apis/apps/v1/") || path.starts_with("/apis/policy/v1/") => list(vec![]),
            _ if path == "/api/v1/pods" => list(vec![]),
            _ => return None,
        };
        Some(value.to_string())
    }

    fn service(&self) -> Value {
        let yaml = fs::read_to_string(super::support::example()).unwrap();
        let mut service: Value = serde_saphyr::from_str(&yaml).unwrap();
        service["metadata"] = json!({"name": "kv", "namespace": "apps", "generation": 1});
        if let Some(code) = &self.code {
            service["spec"]["stateMachine"] = json!({"builtin": "Wasm", "wasm": {"sha256": code}});
        }
        if self.credentials.is_some() {
            (service["spec"]["faultModel"], service["spec"]["replicas"]) = (json!("Byzantine"), json!(4));
        }
        let ready = json!({"type": "Ready", "status": "True", "reason": "AllReplicasReady",
                           "message": "all 3 are ready", "lastTransitionTime": "2027-01-15T08:00:00Z"});
        service["status"] =
            json!({"observedGeneration": 1, "readyReplicas": 3, "leader": "kv-0", "conditions": [ready]});
        if let Some(tls) = &self.tls {
            service["status"]["tls"] =
                json!({"clients": tls.clients, "adminSecret": "kv.lockstep-admin", "trustBundle": tls.bundle});
        }
        service
    }

    fn pod(&self, ordinal: u16) -> Value {
        let name = format!("kv-{ordinal}");
        let state = match self.waiting_reason.filter(|_| ordinal == 2) {
            Some(reason) => json!({"state": {"waiting": {"reason": reason}}, "ready": false}),
            None => json!({"state": {"running": {}}, "ready": true}),
        };
        let mut container =
            json!({"name": "replica", "image": "localhost/lockstep:absent", "imageID": "", "restartCount": 0});
        container.as_object_mut().unwrap().extend(state.as_object().unwrap().clone());
        let env = json!([{"name": "PLAIN", "value": self.token}]);
        json!({"kind": "Pod", "apiVersion": "v1", "status": {"containerStatuses": [container]},
            "metadata": {"name": name, "namespace": "apps", "annotations": {"note": self.token}},
            "spec": {"containers": [{"name": "replica", "env": env}]}})
    }
}
