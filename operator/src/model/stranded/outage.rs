//! The value of the `lockstep.dev/stranded` annotation, which records since when a claim's volume has been stranded.
//!
//! Kubernetes records since when a pod has been not ready, but not when its node was deleted. The operator therefore
//! records the time itself. It does so on the claim, so that a restarted operator continues the same countdown.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

/// A period during which a volume is stranded. A different pod or different hosts start a new outage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outage {
    /// The uid of the pod that cannot run.
    pub pod: String,
    /// The hosts that the volume is pinned to.
    pub hosts: BTreeSet<String>,
    /// The time at which the operator first observed the outage, in whole seconds.
    pub since: Time,
}

impl Outage {
    /// Returns the annotation's value.
    pub fn write(&self) -> String {
        serde_json::to_string(self).expect("strings and a time serialize")
    }

    /// Parses an annotation's value. Returns `None` if it is malformed.
    pub fn read(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;

    use super::*;

    #[test]
    fn outage_round_trips_and_rejects_malformed_text() {
        let since = Time(Timestamp::from_second(1_800_000_000).expect("a time"));
        let outage = Outage { pod: "uid-2".into(), hosts: ["n3".to_owned()].into(), since };
        assert_eq!(outage.write(), r#"{"pod":"uid-2","hosts":["n3"],"since":"2027-01-15T08:00:00Z"}"#);
        assert_eq!(Outage::read(&outage.write()), Some(outage));
        for junk in ["", "{}", "n3", r#"{"pod":"uid-2","hosts":["n3"],"since":"yesterday"}"#] {
            assert_eq!(Outage::read(junk), None, "{junk}");
        }
    }
}
