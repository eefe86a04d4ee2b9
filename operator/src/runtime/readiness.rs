//! Answers `/readyz`. An operator that stands by is ready too, or the rollout of a new one would never end.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::Client;
use kube::api::{Api, ListParams};
use lockstep_telemetry::Readiness;

use super::controller::{Guarded, scoped};

/// The time between two checks. They poll, because no event reports the loss of a permission.
const INTERVAL: Duration = Duration::from_secs(5);

/// What the operator must be able to read.
pub struct ReadinessCheck {
    pub client: Client,
    /// The namespace that it watches, unless it watches all.
    pub namespace: Option<String>,
    /// The namespace and the name of its Lease, if it has one.
    pub lease: Option<(String, String)>,
}

impl ReadinessCheck {
    /// Keeps `readiness` up to date. Never returns.
    pub async fn watch(self, readiness: Readiness) {
        loop {
            readiness.set(self.obstacle().await);
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns why the operator is not ready, if it is not.
    async fn obstacle(&self) -> Option<&'static str> {
        let services = scoped::<Guarded>(&self.client, self.namespace.as_deref());
        match services.list(&ListParams::default().limit(1)).await {
            Ok(_) => {}
            Err(kube::Error::Api(status)) if status.code == 404 => return Some("the CRD is not installed"),
            Err(_) => return Some("the operator cannot list ReplicatedServices; check its role and the API server"),
        }
        let (namespace, name) = self.lease.as_ref()?;
        let leases = Api::<Lease>::namespaced(self.client.clone(), namespace);
        match leases.get_opt(name).await {
            // The Lease may be missing, because the first candidate creates it.
            Ok(_) => None,
            Err(_) => Some("the operator cannot read its Lease; check its role"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};

    #[tokio::test]
    async fn operator_is_ready_only_while_it_can_read_its_resources_and_its_lease() {
        let list = || Reply::Ok(json!({"metadata": {}, "items": []}));
        for (services, lease, expected) in [
            (list(), Reply::NotFound, None),
            (Reply::NotFound, Reply::NotFound, Some("the CRD is not installed")),
            (Reply::Forbidden, Reply::NotFound, Some("the operator cannot list ReplicatedServices")),
            (list(), Reply::Forbidden, Some("the operator cannot read its Lease")),
        ] {
            let api = FakeApi::new(move |_: &str, path: &str| match path.contains("/leases/") {
                true => lease.clone(),
                false => services.clone(),
            });
            let needs =
                ReadinessCheck { client: api.context().client, namespace: None, lease: Some(("a".into(), "b".into())) };
            assert_eq!(needs.obstacle().await.and_then(|it| it.split(';').next()), expected);
        }
    }
}
