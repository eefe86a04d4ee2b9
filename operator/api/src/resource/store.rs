//! The place that holds backups. The doc comments become the field descriptions in the CRDs.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::ConfigMapKey;
use crate::rules::{self, backup};

/// A bucket or a volume that holds backups.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = backup::STORE_KIND)]
#[non_exhaustive]
pub struct Store {
    /// A bucket in S3-compatible storage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Store>,

    /// A directory on a volume. Several pods use it at once, so it should have the access mode ReadWriteMany.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeStore>,
}

impl Store {
    /// Returns true if both hold the same backups, even if they use other credentials, certificates or headers.
    pub fn is_same_place(&self, other: &Store) -> bool {
        fn trimmed(path: Option<&String>) -> Option<&str> {
            path.map(|path| path.trim_end_matches('/'))
        }
        fn place(store: &Store) -> impl PartialEq {
            let s3 =
                store.s3.as_ref().map(|s3| (trimmed(s3.endpoint.as_ref()), &s3.bucket, trimmed(s3.prefix.as_ref())));
            let volume = store.volume.as_ref().map(|volume| (&volume.claim_name, trimmed(volume.path.as_ref())));
            (s3, volume)
        }
        place(self) == place(other)
    }
}

/// A bucket in S3-compatible storage.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = backup::CREDENTIALS, validation = backup::STS_NAMED, validation = backup::VIRTUAL_HOST)]
#[non_exhaustive]
pub struct S3Store {
    /// The name of the bucket, which must exist.
    #[schemars(length(max = 63))]
    #[x_kube(validation = backup::BUCKET)]
    pub bucket: String,

    /// The path within the bucket, such as team/kv. Defaults to the bucket's root.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    #[x_kube(validation = backup::PATH)]
    pub prefix: Option<String>,

    /// The URL of the storage, such as `https://s3.example.com`. Defaults to that of Amazon S3. With http, the data is
    /// sent unencrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    #[x_kube(validation = backup::ENDPOINT)]
    pub endpoint: Option<String>,

    /// The bucket's region. Defaults to us-east-1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    #[x_kube(validation = backup::REGION)]
    pub region: Option<String>,

    /// Put the bucket's name into the host name, as in `backups.s3.example.com`, and not into the path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted: bool,

    /// The name of a Secret in this namespace with the keys AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally
    /// AWS_SESSION_TOKEN, and the label allow.lockstep.dev/SERVICE=true with the name of the service. Set either this
    /// or workloadIdentity. No other credentials are used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub credentials_secret: String,

    /// Get temporary credentials in exchange for a token of the ServiceAccount that has the service's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workload_identity: Option<WorkloadIdentity>,

    /// The server-side encryption that each upload asks for. Without it, the bucket's default applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<S3Encryption>,

    /// A ConfigMap in this namespace with the PEM certificates of the storage's private certificate authority, or with
    /// its self-signed certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_config_map: Option<ConfigMapKey>,
}

/// The role that backup pods assume with AssumeRoleWithWebIdentity.
// There is no field for another ServiceAccount. Together with the audience and the endpoint, it would hand the token of
// any account in the namespace to whoever may create a backup.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct WorkloadIdentity {
    /// The role, such as `arn:aws:iam::123456789012:role/backups`. It must trust the subject
    /// `system:serviceaccount:NAMESPACE:SERVICE`.
    #[schemars(length(max = 2048))]
    #[x_kube(validation = backup::ROLE)]
    pub role_arn: String,

    /// The audience of the token. Defaults to sts.amazonaws.com.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    #[x_kube(validation = backup::AUDIENCE)]
    pub audience: Option<String>,

    /// The URL of the security token service. It is required if the store has an endpoint, and otherwise defaults to
    /// that of AWS in the bucket's region.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    #[x_kube(validation = backup::ENDPOINT)]
    pub sts_endpoint: Option<String>,
}

/// The server-side encryption of uploads.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = backup::KMS_ONLY)]
#[non_exhaustive]
pub struct S3Encryption {
    /// `AES256` for keys that the storage manages (SSE-S3), or `aws:kms` for a key management service (SSE-KMS).
    #[schemars(length(max = 16))]
    #[x_kube(validation = backup::ALGORITHM)]
    pub algorithm: String,

    /// The id, alias or ARN of the key for `aws:kms`. Defaults to the provider's own key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 2048))]
    #[x_kube(validation = backup::KMS_KEY)]
    pub kms_key_id: Option<String>,

    /// Whether `aws:kms` uses an S3 Bucket Key, which saves calls to the key service. Defaults to the bucket's setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket_key: Option<bool>,
}

/// A directory on a volume.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct VolumeStore {
    /// The name of a PersistentVolumeClaim in this namespace. It needs the label allow.lockstep.dev/SERVICE=true with
    /// the name of the service.
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub claim_name: String,

    /// The directory within the volume, such as team/kv. Defaults to the volume's root.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    #[x_kube(validation = backup::PATH)]
    pub path: Option<String>,
}
