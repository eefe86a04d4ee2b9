//! Two of three sites lose their volumes under load. The service is recovered from the third and spread over all three
//! again, as docs/operations/recovery.md describes.

use std::time::Duration;

use lockstep_api::rules;

use super::recover::contents;
use super::sites::Sites;
use crate::client_pod::{ClientPod, SECRETS};
use crate::cluster::{items, number, text};
use crate::service::Service;
use crate::{Result, ensure, wait};

const GUIDE: &str = "docs/operations/recovery.md";
const WITHIN: Duration = Duration::from_secs(120);
const WRITES: u64 = 20;
/// The writes that the load on the old service has in flight.
const IN_FLIGHT: u64 = 2;

impl Sites {
    pub(super) async fn recover(&mut self) -> Result {
        self.reader.follow("docs/operations/sites.md", "## Create the service").await?;
        self.until_whole(&[0, 1, 2]).await?;
        // The leader has every acknowledged write, so none may be missing from its volume.
        self.reader.run("for site in a b c; do kubectl lockstep transfer r1 --context $site && break; done").await?;
        let client = ClientPod::start_across(&self.all[0], "kv.site-admin", &self.endpoints("kv")).await?;
        client.until_more(WRITES, WITHIN).await?;
        self.expect_refusal("kubectl lockstep recover --context b --yes --lost a,c", "has a quorum").await?;
        self.expect_refusal("kubectl --context a apply -f kv.yaml", rules::site::OTHERS_KEPT.1).await?;

        self.lose_two_sites().await?;
        let acknowledged =
            wait::until("the load's progress", WITHIN, async || client.progress().await).await?.acknowledged;
        self.all[0].scope.kubectl(&["delete", "pod", "load", "--grace-period=1"]).await?;
        self.refuse_without_evidence().await?;

        self.adapt_guide();
        self.reader.follow(GUIDE, "## Recover from a surviving site").await?;
        let recovered = Service { name: "kv2".to_owned(), ..self.all[0].clone() };
        let entries = contents(&recovered).await?;
        let executed: u64 = entries.as_array().into_iter().flatten().map(|entry| number(entry, "/version")).sum();
        let is_exact = (acknowledged..=acknowledged + IN_FLIGHT).contains(&executed);
        ensure!(is_exact, "{acknowledged} writes were acknowledged, but the recovered service has {executed}");

        self.reader.follow(GUIDE, "## Retire the old sites").await?;
        self.spread(&recovered).await
    }

    /// Destroys the volumes of b and c, and waits until every site says so.
    async fn lose_two_sites(&self) -> Result {
        for object in ["pvc/data-kv-0", "pod/kv-0"] {
            for site in &self.all[1..3] {
                site.scope.kubectl(&["delete", "--wait=false", object]).await?;
            }
        }
        self.until_lost().await
    }

    async fn until_lost(&self) -> Result {
        wait::until("ReplicaLost at every site", WITHIN, async || {
            for site in &self.all[..3] {
                let (_, reason, message) = site.condition("Degraded").await?;
                let names_survivor = reason == "ReplicaLost" && message.contains("recover at site a");
                ensure!(names_survivor, "{} says {reason}: {message}", site.scope.namespace);
            }
            Ok(())
        })
        .await
    }

    /// Checks that an emptied site points to the survivor, and that silence does not count as a loss.
    async fn refuse_without_evidence(&mut self) -> Result {
        self.expect_refusal("kubectl lockstep recover --context b --yes", "run the command at site a").await?;
        let stop = "kubectl --context c scale rsvc kv --replicas=0; kubectl --context c wait --for=delete pod/kv-0";
        self.reader.run(&format!("{stop} --timeout=2m")).await?;
        self.expect_refusal("kubectl lockstep recover --context a --yes", "pass --lost c").await?;
        let services = self.all[0].scope.get(&["replicatedservices"]).await?;
        ensure!(items(&services).len() == 1, "a refused recovery has created a service");
        self.reader.run("kubectl --context c scale rsvc kv --replicas=1").await?;
        self.until_lost().await
    }

    /// Spreads the recovered service over the three sites, under a load that verifies its writes.
    async fn spread(&mut self, recovered: &Service) -> Result {
        let id = text(&recovered.resource().await?, "/status/serviceId");
        let node = &recovered.scope.cluster.nodes().await?[0];
        let (tls, endpoints) = (format!("{SECRETS}/app2-tls"), self.endpoints("kv2"));
        // The only replica restarts once, and the writes must outlast that.
        let load = ["--concurrency", "2", "--rate", "20", "--timeout", "1m", "--tls", &tls, "--endpoints", &endpoints];
        let client = ClientPod::start_mounting(recovered, "spread", node, &load, &["app2-tls"]).await?;

        self.reader.follow(GUIDE, "## Spread the recovered service").await?;
        for site in &mut self.all {
            site.name.clone_from(&recovered.name);
        }
        self.until_whole(&[0, 1, 2]).await?;
        let joined = text(&self.all[2].resource().await?, "/status/serviceId");
        ensure!(joined == id, "site c has service {joined}, not {id}");
        client.until_more(WRITES, WITHIN).await?;
        let report = client.stop().await?;
        println!("        {} writes, longest pause {} ms", report.acknowledged, report.longest_gap_ms);
        Ok(())
    }

    /// Makes the guide fit a test without a terminal, whose sites are namespaces.
    fn adapt_guide(&mut self) {
        for (name, site) in ["a", "b", "c"].into_iter().zip(&self.all) {
            self.reader.names.push((format!("kv2.{name}.example"), format!("kv2-site-0.{}.svc", site.scope.namespace)));
        }
        let edits = [
            ("--name kv2", "--name kv2 --yes"),
            // The exported resource names the namespace of site a.
            ("--output-dir kv2-sites", "--output-dir kv2-sites; sed -i '/^ *namespace:/d' kv2-sites/*.yaml"),
        ];
        self.reader.names.extend(edits.map(|(shown, used)| (shown.to_owned(), used.to_owned())));
    }

    /// Returns the addresses of the service with this name at the sites a, b and c.
    pub(super) fn endpoints(&self, service: &str) -> String {
        let address = |site: &Service| format!("{service}-site-0.{}.svc:7400", site.scope.namespace);
        self.all[..3].iter().map(address).collect::<Vec<_>>().join(",")
    }

    async fn expect_refusal(&mut self, command: &str, expected: &str) -> Result {
        let output = self.reader.run(&format!("if {command} 2>&1; then exit 1; fi")).await?;
        ensure!(output.contains(expected), "{command} fails without {expected:?}:\n{output}");
        Ok(())
    }
}
