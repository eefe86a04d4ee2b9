//! `spec.pod`. The doc comments become the field descriptions in the CRD.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::rules;
use crate::spec::PodOptions;

/// Settings for the replicas' pods.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct PodSettings {
    /// The fields that release 0.1.0 had.
    #[serde(flatten)]
    pub options: PodOptions,

    /// The user and groups of the replicas. It replaces the default, which is 65532 for the user, the group and
    /// fsGroup. Ids that it omits are left to the platform, so use {} where admission assigns them, as on OpenShift.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub security_context: Option<SecurityContext>,
}

impl std::ops::Deref for PodSettings {
    type Target = PodOptions;

    fn deref(&self) -> &PodOptions {
        &self.options
    }
}

/// The parts of a pod's security context that cannot weaken the restricted Pod Security Standard.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SecurityContext {
    /// The user id. If neither this field nor the platform sets one, the image's user applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::USER_ID)]
    pub run_as_user: Option<i64>,

    /// The primary group id.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::GROUP_ID)]
    pub run_as_group: Option<i64>,

    /// The group to which the kubelet gives write access to the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::GROUP_ID)]
    pub fs_group: Option<i64>,

    /// When the kubelet changes the group of the volume's files: OnRootMismatch (the default) or Always.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::FS_GROUP_POLICY)]
    pub fs_group_change_policy: Option<String>,

    /// Additional group ids, such as the group that owns a volume whose driver ignores fsGroup.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::GROUP_IDS)]
    pub supplemental_groups: Option<Vec<i64>>,

    /// Replicas never run as root, so the only valid value is true.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::NON_ROOT)]
    pub run_as_non_root: Option<bool>,
}
