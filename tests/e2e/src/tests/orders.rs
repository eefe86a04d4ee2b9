//! The example order service charges each order once, while the leader and the worker are killed and the code is
//! upgraded. Each of these happens while the [`provider`] has made charges that it has not confirmed. A console
//! stays open throughout, and an admin inspects the result with the plugin.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{env, fs};

use lockstep_api::resource::{DELIVERY_FOR_LABEL, DELIVERY_OF_LABEL, admin_key_secret};
use serde_json::{Value, json};

use super::bank::kill_leader;
use super::faults::until_restarted;
use super::sources::{config_map, create_config_map};
use crate::cluster::{condition, items, text};
use crate::console::Console;
use crate::counting_pod::CountingPod;
use crate::scope::Scope;
use crate::service::Service;
use crate::wasm::Code;
use crate::{Result, ensure, fail, provider, shopper, wait};

/// The variable in which `tests/e2e/run` passes the path of the example's code.
pub const ORDERS: &str = "LOCKSTEP_ORDERS";
const WITHIN: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(500);

struct Shop<'a> {
    scope: &'a Scope,
    service: Service,
    code: Code,
}

pub async fn run(scope: &Scope, is_byzantine: bool) -> Result {
    let shop = Shop::start(scope, is_byzantine).await?;
    let (service, client) = (&shop.service, shop.start_shopper().await?);
    client.until_more().await?;
    let console = Console::open(service).await?;
    shop.until_shown(&console).await?;

    let leader = shop.during_outage(&client, kill_leader(service)).await?;
    until_restarted(service, &leader).await?;
    let replicas = service.pods().await?;
    shop.during_outage(&client, shop.kill_worker()).await?;
    shop.during_outage(&client, shop.upgrade()).await?;

    let orders = client.stop().await?;
    shop.has_charged(orders).await?;
    println!("        {orders} orders, each charged once");
    shop.until_shown(&console).await?;
    shop.inspect(orders).await?;

    if is_byzantine {
        shop.replace_revoked_key().await?;
        shop.plugin(&["call", &shopper::order(orders)]).await?;
        until("a charge with the new key", async || shop.has_charged(orders + 1).await).await?;
    }
    shop.remove_destination().await?;
    for (before, after) in replicas.iter().zip(service.pods().await?) {
        ensure!(!after.restarted_since(before), "{} has restarted", after.name);
    }
    service.until_equal(WITHIN).await.map(drop)
}

async fn until<T>(what: &str, check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    wait::polling_every(POLL, what, WITHIN, check).await
}

impl<'a> Shop<'a> {
    /// Starts the service and the provider. The worker gets the Secret only once that has its label.
    async fn start(scope: &'a Scope, is_byzantine: bool) -> Result<Self> {
        let replicas = if is_byzantine { 4 } else { 3 };
        let service = Service { scope: scope.clone(), name: "orders".to_owned(), replicas, is_byzantine };
        let shop = Shop { scope, service, code: Code(fs::read(env::var(ORDERS)?)?) };
        for version in [1, 2] {
            create_config_map(scope, &format!("v{version}"), &shop.code.variant(version).gzip()?).await?;
        }
        let header = format!("--from-literal=Authorization={}", provider::TOKEN);
        scope.kubectl(&["create", "secret", "generic", "payments", &header]).await?;
        shop.deploy(1).await?;
        provider::start(scope).await?;
        shop.until_reason("DestinationSecretUnusable").await?;
        scope.kubectl(&["label", "secret", "payments", &format!("{DELIVERY_FOR_LABEL}=orders")]).await?;
        shop.until_reason("WorkerRunning").await?;
        shop.service.until_active(&shop.code.variant(1), 1).await?;
        shop.service.until_ready(WITHIN).await?;
        Ok(shop)
    }

    async fn deploy(&self, version: u8) -> Result {
        let (source, url) = (config_map(&format!("v{version}")), provider::url(self.scope));
        let settings = "headersSecret: payments, timeout: 5s, retry: {initialDelay: 200ms, maxDelay: 1s}";
        let more = format!("{source}, destinations: [{{name: payments, url: '{url}', {settings}}}]");
        self.service.ask_for(&self.code.variant(version), &more).await
    }

    async fn start_shopper(&self) -> Result<CountingPod> {
        let endpoints = format!("{},{}", self.service.peers_endpoint(), self.service.endpoint());
        if !self.service.is_byzantine {
            return CountingPod::start(self.scope, "shopper", &[shopper::FLAG, &endpoints]).await;
        }
        let volume = format!("{{name: key, secret: {{secretName: {}}}}}", admin_key_secret(&self.service.name));
        let more = format!("    volumeMounts: [{{name: key, mountPath: /key}}]\n  volumes: [{volume}]\n");
        CountingPod::start_with(self.scope, "shopper", &[shopper::FLAG, &endpoints, "/key"], &more).await
    }

    /// Runs `fault` while the provider fails, and waits until orders are paid again.
    async fn during_outage<T>(&self, client: &CountingPod, fault: impl Future<Output = Result<T>>) -> Result<T> {
        let before = until("an outage", async || provider::set_failing(self.scope, true).await).await?.failures;
        until("an unconfirmed charge", async || {
            ensure!(provider::set_failing(self.scope, true).await?.failures > before, "the provider has seen none");
            Ok(())
        })
        .await?;
        let result = fault.await?;
        until("the end of the outage", async || provider::set_failing(self.scope, false).await).await?;
        client.until_more().await.map(|()| result)
    }

    async fn kill_worker(&self) -> Result {
        let name = format!("{}/{}", self.scope.namespace, text(&self.worker().await?, "/metadata/name"));
        self.scope.cluster.control(&["signal", &name, "KILL"]).await.map(drop)
    }

    async fn upgrade(&self) -> Result {
        self.deploy(2).await?;
        self.service.until_active(&self.code.variant(2), 2).await
    }

    /// Fails unless the provider has charged exactly the first `orders`, each once.
    async fn has_charged(&self, orders: u64) -> Result {
        let ledger = until("the ledger", async || provider::set_failing(self.scope, false).await).await?;
        ensure!(ledger.mistakes.is_empty(), "the provider refused {:?}", ledger.mistakes);
        let mut uncharged: BTreeSet<_> = (0..orders).map(|id| id.to_string()).collect();
        for (key, charge) in &ledger.charges {
            ensure!(uncharged.remove(&text(charge, "/order")), "{key} charges an unknown order, or twice: {charge}");
            ensure!(charge["amount"] == shopper::PRICE, "{key} charges the wrong amount: {charge}");
        }
        ensure!(uncharged.is_empty(), "these orders are not charged: {uncharged:?}");
        Ok(())
    }

    /// Waits until the console reaches every replica and the state.
    async fn until_shown(&self, console: &Console) -> Result {
        until("a console that shows the service", async || {
            let overview = console.call("overview", json!({})).await?;
            let ready = overview["replicas"].as_array().into_iter().flatten().filter(|it| it["ready"] == true);
            ensure!(ready.count() == self.service.replicas, "the overview is {overview}");
            let page = console.call("keys", json!({"prefix": "stock/"})).await?;
            ensure!(page["entries"][0]["key"] == "stock/tea", "the keys are {page}");
            Ok(())
        })
        .await
    }

    /// Repairs a key, and finds the repair and every order in the history, across the upgrade.
    async fn inspect(&self, orders: u64) -> Result {
        let stock = self.plugin(&["state", "get", "stock/tea"]).await?;
        let empty = json!({"available": 1, "price": shopper::PRICE}).to_string();
        self.plugin(&["state", "put", "stock/tea", &empty, "--expect-value", stock.trim_end()]).await?;
        let history = self.plugin(&["replay", "--key", "stock/tea", "--limit", "100000"]).await?;
        let found = history.lines().filter(|line| line.contains("call order")).count() as u64;
        ensure!(found == orders, "the history has {found} of {orders} orders");
        let last = history.lines().nth_back(1).unwrap_or_default();
        ensure!(last.contains("repair") && last.ends_with(&empty), "the last call is {last}");
        // A snapshot follows each activation, and the replicas keep two, so the history starts after the first one.
        let migrations = self.plugin(&["replay", "--route", "migration"]).await?;
        ensure!(migrations.matches(" migration ").count() == 1, "the migrations are:\n{migrations}");
        Ok(())
    }

    /// Checks that a revoked key stays revoked when the destination returns, and that deleting its Secret replaces it.
    async fn replace_revoked_key(&self) -> Result {
        let key = async || self.worker().await.map(|pod| text(&pod, "/metadata/annotations/lockstep.dev~1worker-key"));
        let revoked = key().await?;
        self.plugin(&["key", "revoke", &revoked]).await?;
        self.remove_destination().await?;
        self.deploy(2).await?;
        self.until_reason("WorkerKeyRevoked").await?;
        self.scope.kubectl(&["delete", "secret", "orders.lockstep-delivery-key"]).await?;
        self.until_reason("WorkerRunning").await?;
        ensure!(key().await? != revoked, "the worker still has the key {revoked}");
        Ok(())
    }

    async fn remove_destination(&self) -> Result {
        self.service.ask_for(&self.code.variant(2), "").await?;
        until("the end of the worker", async || {
            ensure!(self.workers().await?.is_empty(), "its pod is still there");
            let (status, reason, message) = self.service.condition("Delivering").await?;
            ensure!(status.is_empty(), "Delivering is still {status} ({reason}): {message}");
            Ok(())
        })
        .await
    }

    /// Waits until Delivering has this reason for the current spec.
    async fn until_reason(&self, reason: &str) -> Result {
        until(&format!("the reason {reason}"), async || {
            let resource = self.service.resource().await?;
            let found = condition(&resource, "Delivering").cloned().unwrap_or_default();
            let is_current = found["observedGeneration"] == resource["metadata"]["generation"];
            ensure!(is_current && found["reason"] == reason, "the condition is {found}");
            Ok(())
        })
        .await
    }

    async fn workers(&self) -> Result<Vec<Value>> {
        Ok(items(&self.scope.get(&["pods", "--selector", DELIVERY_OF_LABEL]).await?).to_vec())
    }

    async fn worker(&self) -> Result<Value> {
        until("one worker", async || match &self.workers().await?[..] {
            [worker] => Ok(worker.clone()),
            workers => fail!("there are {}", workers.len()),
        })
        .await
    }

    async fn plugin(&self, command: &[&str]) -> Result<String> {
        let service = ["-s", &self.service.name, "-n", &self.scope.namespace];
        self.scope.cluster.kubectl(&[&["lockstep"], command, &service].concat()).await
    }
}
