//! A real S3 server in a pod: SeaweedFS with one bucket, without TLS.

use std::time::Duration;

use crate::client_pod::pod;
use crate::forward::Forward;
use crate::scope::Scope;
use crate::{Result, process, wait};

/// The image that `tests/e2e/s3/load` builds.
const IMAGE: &str = "localhost/seaweedfs:dev";
const PORT: u16 = 8333;
/// The credentials in `tests/e2e/s3/s3.json`.
const KEYS: [&str; 2] = ["test-access-key", "test-secret-key"];
/// Only the S3 port listens on the pod's address.
const ARGUMENTS: &str = "-logtostderr server -dir=/tmp -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
                         -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=32 -s3 -s3.config=/s3.json \
                         -s3.ip.bind=0.0.0.0 -s3.port.iceberg=0";

/// The URL of the store for `lockstep backup`.
pub const URL: &str = "s3://backups/kv";

/// Returns that store as a field of a resource, for the server in `scope`.
pub fn store(scope: &Scope) -> String {
    let endpoint = format!("http://s3.{}.svc:{PORT}", scope.namespace);
    format!("store: {{s3: {{bucket: backups, prefix: kv, endpoint: '{endpoint}', credentialsSecret: s3}}}}")
}

/// Creates the Secret that [`store`] names, for the service with this name.
pub async fn create_secret(scope: &Scope, service: &str) -> Result {
    let id = format!("--from-literal=AWS_ACCESS_KEY_ID={}", KEYS[0]);
    let key = format!("--from-literal=AWS_SECRET_ACCESS_KEY={}", KEYS[1]);
    scope.kubectl(&["create", "secret", "generic", "s3", &id, &key]).await?;
    scope.allow("secret/s3", service).await
}

/// Starts the server, and waits until it stores objects.
pub async fn start(scope: &Scope) -> Result {
    process::succeed(&scope.cluster.repository.join("tests/e2e/s3/load").display().to_string(), &[], None).await?;
    let more = format!(
        "    readinessProbe: {{tcpSocket: {{port: {PORT}}}, periodSeconds: 1}}
    volumeMounts: [{{name: data, mountPath: /tmp}}]
  volumes: [{{name: data, emptyDir: {{}}}}]
  terminationGracePeriodSeconds: 1
"
    );
    scope.apply(&pod("s3", IMAGE, &ARGUMENTS.split(' ').collect::<Vec<_>>(), &more)).await?;
    scope.kubectl(&["expose", "pod", "s3", &format!("--port={PORT}")]).await?;
    scope.kubectl(&["wait", "--for=condition=Ready", "pod/s3", "--timeout=120s"]).await?;
    wait::until("a bucket that stores objects", Duration::from_secs(60), async || {
        let forward = Forward::open(&scope.cluster, &scope.namespace, "pod/s3", PORT).await?;
        // This fails if an earlier attempt has created the bucket.
        let _ = put(&format!("http://{}/backups", forward.address), &[]).await;
        put(&format!("http://{}/backups/probe", forward.address), &["--data", "probe"]).await
    })
    .await
}

async fn put(url: &str, body: &[&str]) -> Result {
    let options = ["--silent", "--show-error", "--fail", "--max-time", "5", "--noproxy", "*", "--request", "PUT"];
    let signature = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
    let user = KEYS.join(":");
    process::succeed("curl", &[&options[..], &signature, &["--user", &user], body, &[url]].concat(), None)
        .await
        .map(drop)
}
