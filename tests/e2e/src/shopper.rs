//! A client of the example order service that expects every order to be paid. A [pod](crate::counting_pod) runs it from
//! this binary.

use std::time::Duration;

use futures::future::try_join_all;
use lockstep_client::{Client, ClientOptions, Credentials};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use crate::{Result, ensure, wait};

/// The flag that makes this binary act as the client: `e2e --shopper HOST:PORT,… [CREDENTIALS]`. It counts the paid
/// orders, whose ids are the numbers from 0.
pub const FLAG: &str = "--shopper";
/// The amount of each order.
pub const PRICE: u64 = 7;

const STOCK: u64 = 1_000_000;
/// The number of orders that are open at a time.
const BATCH: u64 = 20;
/// Limits the rate, because the whole cluster shares a few cores.
const PAUSE: Duration = Duration::from_millis(200);
/// The time for one request or one payment. An order expires earlier.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs the client.
pub async fn run(endpoints: &str, credentials: Option<&String>) -> Result {
    let mut terminate = signal(SignalKind::terminate())?;
    let options = ClientOptions::new(endpoints.split(',')).with_timeout(TIMEOUT);
    let client = match credentials {
        Some(directory) => Client::connect_signed(options, Credentials::load(directory)?)?,
        None => Client::connect(options)?,
    };
    let machine = client.machine();
    machine.call(json!({"restock": {"item": "tea", "quantity": STOCK, "price": PRICE}}).to_string()).await?;
    let mut paid = 0;
    while timeout(PAUSE, terminate.recv()).await.is_err() {
        try_join_all((paid..paid + BATCH).map(|id| machine.call(order(id)))).await?;
        for id in paid..paid + BATCH {
            until_paid(&client, id).await?;
        }
        paid += BATCH;
        println!("{paid}");
    }
    let stock = query(&client, json!({"stock": {"item": "tea"}})).await?;
    ensure!(stock["available"] == STOCK - paid, "after {paid} orders, the stock is {stock}");
    Ok(())
}

/// Returns the request that places an order.
pub fn order(id: u64) -> String {
    json!({"order": {"id": id.to_string(), "item": "tea", "quantity": 1}}).to_string()
}

async fn until_paid(client: &Client, id: u64) -> Result {
    let order = wait::until("a payment", TIMEOUT, async || {
        let order = query(client, json!({"status": {"id": id.to_string()}})).await?;
        ensure!(order["status"] != "pending", "the order is {order}");
        Ok(order)
    })
    .await?;
    ensure!(order["status"] == "paid", "the order ended as {order}");
    Ok(())
}

async fn query(client: &Client, request: Value) -> Result<Value> {
    Ok(serde_json::from_slice(&client.machine().query(request.to_string()).await?)?)
}
