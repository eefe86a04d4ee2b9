//! A service moves under load, as docs/operations/move.md describes: to another namespace, or to another cluster.

use std::time::Duration;

use super::install;
use super::sites::with_scopes;
use crate::client_pod::ClientPod;
use crate::cluster::{Cluster, OPERATOR_NAMESPACE, items, text};
use crate::reader::Reader;
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure};

const GUIDE: &str = "docs/operations/move.md";
const WITHIN: Duration = Duration::from_secs(120);
const WRITES: u64 = 20;

/// The addresses of a site's three pods.
type Addresses = [String; 3];

pub async fn between_namespaces(old: &Scope) -> Result {
    let new = Scope { namespace: format!("{}-new", old.namespace), ..old.clone() };
    let addresses = [old, &new].map(|scope| [0, 1, 2].map(|pod| format!("kv-site-{pod}.{}.svc:7400", scope.namespace)));
    // The exported resource names its namespace, so the record must name that of the new site.
    let edit_record = format!(r"sed -i 's/^\( *\)- name: new$/&\n\1  namespace: {}/' sites/kv.sites", new.namespace);
    let with_namespace = format!("--ca site-ca\n{edit_record}\nlockstep sites kv.yaml");
    with_scopes(&[&new], run(old, &new, addresses, &[("--ca site-ca", &with_namespace)])).await
}

pub async fn between_clusters(old: &Scope) -> Result {
    let tools = tempfile::tempdir()?;
    let new = Scope { cluster: old.cluster.start_neighbour(tools.path()).await?, ..old.clone() };
    let outcome = async {
        // Only a new pod has a route to the other cluster.
        old.cluster.kubectl(&["delete", "pods", "--all", "--namespace", OPERATOR_NAMESPACE]).await?;
        install(&new.cluster, None).await?;
        let addresses = [node_ports(&old.cluster).await?, node_ports(&new.cluster).await?];
        with_scopes(&[&new], run(old, &new, addresses, &[("--ca site-ca", "--ca site-ca --service-type NodePort")]))
            .await
    };
    let outcome = outcome.await;
    new.cluster.control(&["down"]).await.and(outcome)
}

async fn node_ports(cluster: &Cluster) -> Result<Addresses> {
    let node = text(&cluster.get(&["node", &cluster.nodes().await?[0].name]).await?, "/status/addresses/0/address");
    Ok([30400, 30402, 30404].map(|port| format!("{node}:{port}")))
}

async fn run(old: &Scope, new: &Scope, addresses: [Addresses; 2], edits: &[(&str, &str)]) -> Result {
    let mut reader = Reader::new(old).await?;
    reader.names.extend(edits.iter().map(|(shown, used)| ((*shown).to_owned(), (*used).to_owned())));
    for ((name, scope), addresses) in [("old", old), ("new", new)].into_iter().zip(&addresses) {
        reader.add_context(name, scope).await?;
        reader.names.extend((0..3).map(|pod| (format!("kv-{pod}.{name}.example"), addresses[pod].clone())));
    }
    let tls = "  tls: {clients: Required, clientCertificates: [{secretName: app-tls, role: write}]}\n";
    let before = Service::start_with(old, "kv", 3, tls).await?;
    let id = text(&before.resource().await?, "/status/serviceId");
    let client = ClientPod::start_across(&before, "app-tls", &addresses[1].join(",")).await?;
    for step in ["## Prepare", "## Add the new cluster", "## Hand over", "## Finish"] {
        reader.follow(GUIDE, step).await?;
        client.until_more(WRITES, WITHIN).await?;
    }
    let after = Service { scope: new.clone(), ..before };
    after.until_ready(WITHIN).await?;
    let status = &after.resource().await?["status"];
    ensure!(status["serviceId"] == id.as_str() && status["voters"] == 3, "the new site has {status}");
    let left = old.get(&["persistentvolumeclaims"]).await?;
    ensure!(items(&left).is_empty(), "the old site still has volume claims");
    let report = client.stop().await?;
    ensure!(report.unknown == 0, "{} writes timed out", report.unknown);
    println!("        {} writes, longest pause {} ms", report.acknowledged, report.longest_gap_ms);
    Ok(())
}
