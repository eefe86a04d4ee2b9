//! A client of the example bank that checks every reply. A [pod](crate::counting_pod) runs it from this binary.
//!
//! Each teller moves one unit at a time out of its own account. The balance in each reply therefore shows a lost or
//! repeated transfer at once. An auditor checks the total meanwhile.

use std::cell::Cell;
use std::time::Duration;

use futures::future::try_join_all;
use lockstep_client::{Client, ClientOptions};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::cluster::number;
use crate::{Result, ensure, fail};

/// The flag that makes this binary act as the client: `e2e --bank HOST:PORT,… PAUSE-MS`. It counts its transfers.
pub const FLAG: &str = "--bank";

const TELLERS: usize = 4;
const OPENING_BALANCE: u64 = 1_000_000;
/// The time for which the client retries one request.
const TIMEOUT: Duration = Duration::from_secs(30);
const AUDIT_INTERVAL: Duration = Duration::from_millis(200);

struct Bank {
    client: Client,
    /// The time between two transfers of one teller.
    pause: Duration,
    transfers: Cell<u64>,
    stopping: Cell<bool>,
}

/// Runs the client.
pub async fn run(endpoints: &str, pause_ms: &str) -> Result {
    let Ok(pause) = pause_ms.parse().map(Duration::from_millis) else { fail!("{pause_ms:?} is not a number") };
    let mut terminate = signal(SignalKind::terminate())?;
    let client = Client::connect(ClientOptions::new(endpoints.split(',')).with_timeout(TIMEOUT))?;
    let bank = Bank { client, pause, transfers: Cell::new(0), stopping: Cell::new(false) };
    bank.call(None, json!({"open": {"account": "sink", "balance": 0}})).await?;
    for teller in 0..TELLERS {
        bank.call(None, json!({"open": {"account": format!("teller-{teller}"), "balance": OPENING_BALANCE}})).await?;
    }
    let total = bank.total().await?;
    let stop = async {
        terminate.recv().await;
        bank.stopping.set(true);
        Ok(())
    };
    futures::try_join!(try_join_all((0..TELLERS).map(|teller| bank.transfer(teller))), bank.audit(total), stop)?;

    let received = number(&bank.query(json!({"balance": {"account": "sink"}})).await?, "/balance");
    let (transfers, last) = (bank.transfers.get(), bank.total().await?);
    ensure!(received == transfers, "{transfers} transfers were acknowledged, but {received} arrived");
    ensure!(last == total, "the total changed from {total} to {last}");
    println!("{transfers}");
    Ok(())
}

impl Bank {
    /// Transfers until the client stops. Half of the tellers rely on the session, and half on idempotency keys.
    async fn transfer(&self, teller: usize) -> Result {
        let account = format!("teller-{teller}");
        for count in (1..).take_while(|_| !self.stopping.get()) {
            let key = teller.is_multiple_of(2).then(|| format!("{account}-{count}"));
            let reply = self.call(key, json!({"transfer": {"from": account, "to": "sink", "amount": 1}})).await?;
            ensure!(number(&reply, "/from") == OPENING_BALANCE - count, "transfer {count} of {account} gives {reply}");
            self.transfers.set(self.transfers.get() + 1);
            sleep(self.pause).await;
        }
        Ok(())
    }

    async fn audit(&self, expected: u64) -> Result {
        while !self.stopping.get() {
            let total = self.total().await?;
            ensure!(total == expected, "the total changed from {expected} to {total}");
            println!("{}", self.transfers.get());
            sleep(AUDIT_INTERVAL).await;
        }
        Ok(())
    }

    async fn total(&self) -> Result<u64> {
        let total = number(&self.query(json!({"total": {}})).await?, "/total");
        ensure!(total >= OPENING_BALANCE * TELLERS as u64, "the total is only {total}");
        Ok(total)
    }

    async fn call(&self, key: Option<String>, request: Value) -> Result<Value> {
        let machine = self.client.machine();
        let reply = match key {
            Some(key) => machine.call_with_key(&key, request.to_string()).await?,
            None => machine.call(request.to_string()).await?,
        };
        Ok(serde_json::from_slice(&reply)?)
    }

    async fn query(&self, request: Value) -> Result<Value> {
        Ok(serde_json::from_slice(&self.client.machine().query(request.to_string()).await?)?)
    }
}
