//! A service at three sites, each a namespace, as docs/operations/sites.md sets it up.

use std::time::Duration;
use std::{env, fs};

use lockstep_api::resource::{DELIVERY_FOR_LABEL, DELIVERY_OF_LABEL};

use super::orders::ORDERS;
use super::sources::{config_map, create_config_map};
use crate::client_pod::ClientPod;
use crate::cluster::{OPERATOR_NAMESPACE, items, number, text};
use crate::reader::Reader;
use crate::scope::Scope;
use crate::service::{Service, manifest};
use crate::wasm::Code;
use crate::{Result, ensure, provider, shopper, wait};

const GUIDE: &str = "docs/operations/sites.md";
const WITHIN: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_secs(1);
const WRITES: u64 = 20;
const WRITE: &str =
    "lockstep sites kv.yaml --site a=kv.a.example --site b=kv.b.example --site c=kv.c.example --ca site-ca";

/// The sites a, b, c and d, and someone who administers them.
pub(super) struct Sites {
    pub(super) reader: Reader,
    pub(super) all: [Service; 4],
}

/// What happens to the sites.
#[derive(Clone, Copy, Debug)]
pub enum Scenario {
    Survive,
    Deliver,
    Recover,
    Restore,
}

async fn until<T>(what: &str, check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    wait::polling_every(POLL, what, WITHIN, check).await
}

/// Runs a test that has further namespaces, and removes them afterwards.
pub async fn with_scopes(scopes: &[&Scope], test: impl Future<Output = Result>) -> Result {
    for scope in scopes {
        scope.create().await?;
    }
    let outcome = test.await;
    for scope in scopes {
        if outcome.is_err() {
            let (folder, summary) = scope.describe().await?;
            println!("{summary}logs and descriptions: {}", folder.display());
        }
        if env::var_os("KEEP").is_none() {
            scope.remove().await?;
        }
    }
    outcome
}

pub async fn run(scope: &Scope, scenario: Scenario) -> Result {
    let mut reader = Reader::new(scope).await?;
    let names = ["a", "b", "c", "d"];
    let scopes = names.map(|name| Scope { namespace: format!("{}-{name}", scope.namespace), ..scope.clone() });
    for (name, scope) in names.iter().zip(&scopes) {
        reader.add_context(name, scope).await?;
        reader.names.push((format!("kv.{name}.example"), format!("kv-site-0.{}.svc", scope.namespace)));
    }
    let all = scopes.clone().map(|scope| Service { scope, name: "kv".to_owned(), replicas: 1, is_byzantine: false });
    let mut sites = Sites { reader, all };
    let test = async {
        match scenario {
            Scenario::Survive => sites.survive().await,
            Scenario::Deliver => sites.deliver(scope).await,
            Scenario::Recover => sites.recover().await,
            Scenario::Restore => sites.restore().await,
        }
    };
    with_scopes(&scopes.each_ref(), test).await
}

impl Sites {
    async fn survive(&mut self) -> Result {
        self.reader.follow(GUIDE, "## Create the service").await?;
        self.until_whole(&[0, 1, 2]).await?;
        let id = text(&self.all[1].resource().await?, "/status/serviceId");
        let endpoints = Vec::from_iter(self.reader.names.iter().map(|(_, host)| format!("{host}:7400")))[..3].join(",");
        let client = ClientPod::start_across(&self.all[1], "kv.site-admin", &endpoints).await?;

        self.reader.follow(GUIDE, "## Renew the certificates").await?;
        self.stop_bad_image(&client).await?;
        self.cut_founder(&client).await?;
        self.all[0].scope.create().await?;
        self.apply("a").await?;
        self.until_whole(&[0, 1, 2]).await?;
        let rebuilt = text(&self.all[0].resource().await?, "/status/serviceId");
        ensure!(rebuilt == id, "the rebuilt founder has service {rebuilt}, not {id}");
        client.until_more(WRITES, WITHIN).await?;

        self.all[2].scope.create().await?;
        self.until_condition(0, "SitesConnected", "no replica of site c responds").await?;
        self.until_condition(0, "Available", "2 of 3 replicas are ready; 2 are enough").await?;
        self.reader.follow(GUIDE, "## Replace a lost site").await?;
        self.until_whole(&[0, 1, 3]).await?;
        client.until_more(WRITES, WITHIN).await?;
        let report = client.stop().await?;
        println!("        {} writes, longest pause {} ms", report.acknowledged, report.longest_gap_ms);
        Ok(())
    }

    async fn stop_bad_image(&mut self, client: &ClientPod) -> Result {
        let bad = "  image: localhost/lockstep:absent\n  imagePullPolicy: Never\n";
        self.reader.run(&format!("cp kv.yaml good.yaml; printf '{bad}' >>kv.yaml; {WRITE}")).await?;
        self.apply("c b a").await?;
        until("two sites that wait for the third", async || {
            let mut waiting = 0;
            for site in &self.all[..3] {
                let (_, _, message) = site.condition("Ready").await?;
                let is_ready = site.pods().await?.iter().any(|pod| pod.ready);
                waiting += usize::from(is_ready && message.ends_with("/kv-0 is ready"));
            }
            ensure!(waiting == 2, "{waiting} sites wait");
            Ok(())
        })
        .await?;
        client.until_more(5 * WRITES, WITHIN).await?;
        let images =
            self.reader.run("for site in a b c; do kubectl --context $site get pod kv-0 -o yaml; done").await?;
        let reached = images.split("\nkind: Pod").filter(|pod| pod.contains("lockstep:absent")).count();
        ensure!(reached == 1, "the bad image has reached {reached} pods");
        self.reader.run(&format!("mv good.yaml kv.yaml; {WRITE}")).await?;
        self.apply("a b c").await?;
        self.until_whole(&[0, 1, 2]).await
    }

    /// Cuts off site a while it leads. Its voter must stay a member.
    async fn cut_founder(&mut self, client: &ClientPod) -> Result {
        self.reader.run("for site in a b c; do kubectl lockstep transfer r1 --context $site && break; done").await?;
        let cluster = self.all[0].scope.cluster.clone();
        let operators = cluster.get(&["pods", "--namespace", OPERATOR_NAMESPACE]).await?;
        let mut others = vec![client.address().await?, text(&items(&operators)[0], "/status/podIP")];
        for site in &self.all[1..3] {
            others.insert(0, site.pods().await?.remove(0).ip);
        }
        let founder = self.all[0].pods().await?.remove(0).ip;
        for other in &others {
            cluster.control(&["block", &founder, other]).await?;
        }
        client.until_more(WRITES, WITHIN).await?;
        self.until_condition(1, "SitesConnected", "no replica of site a responds").await?;
        until("site b as the primary, with a closed budget", async || {
            let (status, budget) = (self.all[1].resource().await?, self.all[1].scope.get(&["pdb", "kv"]).await?);
            ensure!(status["status"]["sites"][1]["primary"] == true, "the sites are {}", status["status"]["sites"]);
            ensure!(number(&status, "/status/voters") == 3 && number(&budget, "/spec/minAvailable") == 1, "{budget}");
            self.all[1].is_ready().await
        })
        .await?;
        let why = self.reader.run("kubectl lockstep why --context c || true").await?;
        ensure!(why.contains("voter r1 at site a is unreachable") && !why.contains("blocked"), "why says:\n{why}");
        cluster.control(&["unblock-all"]).await?;
        self.until_whole(&[0, 1, 2]).await?;
        self.reader.run("kubectl lockstep why --context a").await.map(drop)
    }

    /// The code changes only once all sites agree, and delivery and backups outlive the first site.
    async fn deliver(&mut self, scope: &Scope) -> Result {
        provider::start(scope).await?;
        let code = Code(fs::read(env::var(ORDERS)?)?);
        for site in &self.all[..3] {
            let scope = &site.scope;
            for version in [1, 2] {
                create_config_map(scope, &format!("v{version}"), &code.variant(version).gzip()?).await?;
            }
            let header = format!("--from-literal=Authorization={}", provider::TOKEN);
            scope.kubectl(&["create", "secret", "generic", "payments", &header]).await?;
            scope.kubectl(&["label", "secret", "payments", &format!("{DELIVERY_FOR_LABEL}=kv")]).await?;
        }
        self.write_orders(scope, &code, 1, "").await?;
        self.apply("a b c").await?;
        self.until_whole(&[0, 1, 2]).await?;
        let restock = format!(r#"{{"restock": {{"item": "tea", "quantity": 9, "price": {}}}}}"#, shopper::PRICE);
        self.reader.run(&format!("kubectl lockstep call '{restock}' --context c")).await?;
        self.order(scope, 0, [1, 0, 0]).await?;

        self.write_orders(scope, &code, 2, "").await?;
        self.apply("a b").await?;
        self.until_condition(0, "CodeActive", "site c has another spec.stateMachine.wasm.sha256").await?;
        self.all[0].runs(&code.variant(1), 1).await?;
        self.apply("c").await?;
        until("the new code", async || self.all[2].runs(&code.variant(2), 2).await).await?;

        self.all[0].scope.create().await?;
        self.order(scope, 1, [0, 1, 0]).await?;
        let claim = "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: backups}\n\
                     spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}";
        self.all[2].scope.apply(claim).await?;
        self.all[2].scope.allow("pvc/backups", "kv").await?;
        self.write_orders(scope, &code, 2, "  backup: {store: {volume: {claimName: backups}}, schedule: '@monthly'}\n")
            .await?;
        self.apply("c").await?;
        self.reader.run("kubectl --context c wait --for=condition=BackedUp rsvc/kv --timeout=3m").await.map(drop)
    }

    async fn write_orders(&mut self, provider: &Scope, code: &Code, version: u8, more: &str) -> Result {
        let (hash, source) = (code.variant(version).sha256(), config_map(&format!("v{version}")));
        let destination = format!("{{name: payments, url: '{}', headersSecret: payments}}", provider::url(provider));
        let wasm = format!("wasm: {{sha256: '{hash}', {source}, destinations: [{destination}]}}");
        fs::write(self.reader.folder().join("kv.yaml"), manifest("kv", 3, more).replace("builtin: KeyValue", &wasm))?;
        self.reader.run(WRITE).await.map(drop)
    }

    /// Places an order, and waits until it is charged once and the sites have this many `workers`.
    async fn order(&mut self, provider: &Scope, id: u64, workers: [usize; 3]) -> Result {
        self.reader.run(&format!("kubectl lockstep call '{}' --context c --timeout 1m", shopper::order(id))).await?;
        until("the charge", async || {
            let ledger = provider::set_failing(provider, false).await?;
            ensure!(ledger.charges.len() as u64 == id + 1 && ledger.mistakes.is_empty(), "{ledger:?}");
            for (site, wanted) in self.all.iter().zip(workers) {
                let found = site.scope.get(&["deployments", "--selector", DELIVERY_OF_LABEL]).await?;
                ensure!(items(&found).len() == wanted, "{} has {} workers", site.scope.namespace, items(&found).len());
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn apply(&mut self, sites: &str) -> Result {
        let apply = "kubectl --context $site apply -f sites/$site.secrets.yaml -f sites/$site.yaml";
        self.reader.run(&format!("for site in {sites}; do {apply}; done")).await.map(drop)
    }

    /// Waits until these sites are ready, and are all three voters.
    pub(super) async fn until_whole(&self, sites: &[usize]) -> Result {
        until("three ready sites", async || {
            for site in sites.iter().map(|site| &self.all[*site]) {
                site.is_ready().await?;
                let (_, _, message) = site.condition("Ready").await?;
                ensure!(message == "all 3 replicas are ready", "{} says {message:?}", site.scope.namespace);
            }
            Ok(())
        })
        .await
    }

    async fn until_condition(&self, site: usize, type_: &str, expected: &str) -> Result {
        until(expected, async || {
            let (_, _, message) = self.all[site].condition(type_).await?;
            ensure!(message.contains(expected), "{type_} says {message:?}");
            Ok(())
        })
        .await
    }
}
