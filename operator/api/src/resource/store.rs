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

/// A bucket in S3-compatible storage.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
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

    /// The name of a Secret in this namespace with the keys AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally
    /// AWS_SESSION_TOKEN. No other credentials are used.
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub credentials_secret: String,

    /// A ConfigMap in this namespace with the PEM certificates of the storage's private certificate authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_config_map: Option<ConfigMapKey>,
}

/// A directory on a volume.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct VolumeStore {
    /// The name of a PersistentVolumeClaim in this namespace.
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub claim_name: String,

    /// The directory within the volume, such as team/kv. Defaults to the volume's root.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    #[x_kube(validation = backup::PATH)]
    pub path: Option<String>,
}
