//! A real OCI registry in a pod, without TLS.

use serde_json::json;

use crate::client_pod::pod;
use crate::forward::Forward;
use crate::scope::Scope;
use crate::wasm::{Code, temporary};
use crate::{Result, fail, process};

/// The image that `tests/e2e/run` builds from Debian's docker-registry.
const IMAGE: &str = "localhost/registry:dev";
const PORT: u16 = 5000;
const REPOSITORY: &str = "team/machine";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Returns the reference of a tag inside the cluster.
pub fn reference(scope: &Scope, tag: &str) -> String {
    format!("registry.{}.svc:{PORT}/{REPOSITORY}:{tag}", scope.namespace)
}

/// Starts the registry and waits until it runs.
pub async fn start(scope: &Scope) -> Result {
    let probe = format!("    readinessProbe: {{tcpSocket: {{port: {PORT}}}, periodSeconds: 1}}\n");
    scope.apply(&pod("registry", IMAGE, &["serve", "/config.yaml"], &probe)).await?;
    scope.kubectl(&["expose", "pod", "registry", &format!("--port={PORT}")]).await?;
    scope.kubectl(&["wait", "--for=condition=Ready", "pod/registry", "--timeout=60s"]).await.map(drop)
}

/// Pushes `code` as an artifact with one layer.
pub async fn push(scope: &Scope, tag: &str, code: &Code) -> Result {
    let forward = Forward::open(&scope.cluster, &scope.namespace, "pod/registry", PORT).await?;
    let base = format!("http://{}/v2/{REPOSITORY}", forward.address);
    let mut descriptors = vec![];
    for (kind, blob) in [("application/vnd.wasm.config.v0+json", &Code(b"{}".to_vec())), ("application/wasm", code)] {
        let head = curl(&["--request", "POST", "--include", &format!("{base}/blobs/uploads/")]).await?;
        let Some(location) = head.lines().find_map(|line| line.strip_prefix("Location: ")) else { fail!("{head}") };
        let digest = format!("sha256:{}", blob.sha256());
        put(&format!("{}&digest={digest}", location.trim()), "application/octet-stream", &blob.0).await?;
        descriptors.push(json!({"mediaType": kind, "digest": digest, "size": blob.0.len()}));
    }
    let manifest =
        json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": descriptors[0], "layers": [descriptors[1]]});
    put(&format!("{base}/manifests/{tag}"), MANIFEST, manifest.to_string().as_bytes()).await
}

async fn put(url: &str, kind: &str, body: &[u8]) -> Result {
    let file = temporary(body)?;
    let (header, data) = (format!("Content-Type: {kind}"), format!("@{}", file.path().display()));
    curl(&["--request", "PUT", "--header", &header, "--data-binary", &data, url]).await.map(drop)
}

async fn curl(arguments: &[&str]) -> Result<String> {
    process::succeed("curl", &[&["--silent", "--show-error", "--fail", "--noproxy", "*"], arguments].concat(), None)
        .await
}
