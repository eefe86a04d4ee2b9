//! A cache of the nodes that replicas run on, which all services share.
//!
//! A watch would deliver every node of the cluster, and need another permission.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node as KubernetesNode;
use kube::{Api, Client, ResourceExt};

use crate::model::node::{Node, ZONE};

/// The time for which the result of a read is reused, even if it is a failure.
const NODE_READ_INTERVAL: Duration = Duration::from_secs(60);

/// The recently read nodes by name, each with the time of its read.
#[derive(Default)]
pub struct Cache(Mutex<BTreeMap<String, (Instant, Node)>>);

impl Cache {
    /// Returns a node, and reads it only if there is no recent result.
    pub async fn get(&self, client: &Client, name: &str, now: Instant) -> Node {
        let cached = self.entries().get(name).cloned();
        match cached {
            Some((read_at, node)) if now < read_at + NODE_READ_INTERVAL => node,
            Some(_) | None => self.read(client, name, now).await,
        }
    }

    /// Reads a node from the API server.
    pub async fn read(&self, client: &Client, name: &str, now: Instant) -> Node {
        let node = match Api::<KubernetesNode>::all(client.clone()).get_opt(name).await {
            Ok(Some(node)) => Node::Found {
                zone: node.labels().get(ZONE).filter(|zone| !zone.is_empty()).cloned(),
                is_cordoned: node.spec.is_some_and(|spec| spec.unschedulable == Some(true)),
            },
            Ok(None) => Node::Unknown,
            Err(kube::Error::Api(status)) if status.code == 403 => Node::Forbidden,
            Err(error) => {
                tracing::warn!(%error, node = name, "failed to read a node");
                Node::Unknown
            }
        };
        let mut entries = self.entries();
        entries.retain(|_, (read_at, _)| now < *read_at + NODE_READ_INTERVAL);
        entries.insert(name.to_owned(), (now, node.clone()));
        node
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, Node)>> {
        self.0.lock().expect("never poisoned")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};

    #[tokio::test]
    async fn node_is_read_once_in_each_interval_whatever_the_result() {
        let cordoned = json!({"metadata": {"labels": {ZONE: "a"}}, "spec": {"unschedulable": true}});
        for (reply, expected) in [
            (Reply::Ok(cordoned), Node::Found { zone: Some("a".into()), is_cordoned: true }),
            (Reply::Ok(json!({"metadata": {}})), Node::Found { zone: None, is_cordoned: false }),
            (Reply::Forbidden, Node::Forbidden),
            (Reply::NotFound, Node::Unknown),
            (Reply::TooManyRequests, Node::Unknown),
        ] {
            let api = FakeApi::new(move |_: &str, _: &str| reply.clone());
            let (context, start) = (api.context(), Instant::now());
            for (elapsed, reads) in [(Duration::ZERO, 1), (NODE_READ_INTERVAL / 2, 1), (NODE_READ_INTERVAL, 2)] {
                assert_eq!(context.nodes.get(&context.client, "n0", start + elapsed).await, expected);
                assert_eq!(api.requests().len(), reads);
            }
        }
    }
}
