//! `spec.faultModel`, and the names of the Secret that holds a Byzantine service's admin credentials.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The kind of failure that a service tolerates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum FaultModel {
    /// f of 2f+1 replicas may stop, but none is malicious.
    #[default]
    Crash,
    /// f of 3f+1 replicas may behave arbitrarily.
    Byzantine,
}

impl fmt::Display for FaultModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FaultModel::Crash => "Crash",
            FaultModel::Byzantine => "Byzantine",
        })
    }
}

/// The entry of the admin key Secret that holds the key, in PKCS #8.
pub const ADMIN_KEY_ENTRY: &str = "key.pem";
/// The entry of the admin key Secret that holds the genesis. The operator adds it after it has recorded the genesis.
pub const GENESIS_ENTRY: &str = "genesis.json";

/// Returns the name of the Secret that holds the admin credentials of the Byzantine service `service`.
pub fn admin_key_secret(service: &str) -> String {
    format!("{service}-admin-key")
}
