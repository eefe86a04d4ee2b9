//! A policy starts to demand a label. `spec.labels` brings it to the existing objects, and to the claims of new
//! replicas.

use std::time::Duration;

use crate::cluster::{items, text};
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, wait};

const WITHIN: Duration = Duration::from_secs(180);
const KINDS: &str = "pods,statefulsets,persistentvolumeclaims,services,secrets,poddisruptionbudgets";

pub async fn run(scope: &Scope) -> Result {
    let service = Service::start(scope, "kv", 1).await?;
    let outcome = under_policy(Service { replicas: 3, ..service }).await;
    let kinds = "validatingadmissionpolicy,validatingadmissionpolicybinding";
    outcome.and(scope.cluster.kubectl(&["delete", kinds, &scope.namespace]).await.map(drop))
}

async fn under_policy(service: Service) -> Result {
    let (scope, name) = (&service.scope, &service.scope.namespace);
    let policy = format!(
        "apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{name: {name}}}
spec:
  matchConstraints:
    namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {name}}}}}
    resourceRules:
      - {{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods, persistentvolumeclaims]}}
  validations: [{{expression: \"has(object.metadata.labels) && 'team' in object.metadata.labels\", message: no team}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{name: {name}}}
spec: {{policyName: {name}, validationActions: [Deny]}}
"
    );
    scope.cluster.apply(&policy).await?;
    wait::until("the policy", WITHIN, async || {
        let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: probe}, \
                     spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}";
        let create = ["create", "--namespace", name, "--dry-run=server", "--filename", "-"];
        let output = scope.cluster.try_kubectl(&create, Some(&format!("---\n{claim}"))).await?;
        ensure!(output.err.contains("no team"), "{output:?}");
        Ok(())
    })
    .await?;

    service.change("  labels: {team: shop, app.kubernetes.io/part-of: shop}\n").await?;
    service.until_ready(WITHIN).await?;
    for object in items(&scope.get(&[KINDS]).await?) {
        let (kind, name) = (text(object, "/kind"), text(object, "/metadata/name"));
        ensure!(text(object, "/metadata/labels/team") == "shop", "{kind} {name} lacks the label");
    }
    Ok(())
}
