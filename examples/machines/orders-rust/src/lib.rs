//! An order service. It reserves stock, charges through a payment provider, and refunds a charge in doubt.

#[cfg(test)]
mod tests;

use std::time::Duration;

use lockstep::{Answer, Context, Machine, Message, Result, Role, Routes, from_json, json, reject, to_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Call {
    /// Adds stock of an item, and sets its price.
    Restock { item: String, quantity: i64, price: i64 },
    /// Reserves stock, and charges for it.
    Order { id: String, item: String, quantity: i64 },
    /// Stops the payment of a pending order, unless it is too late.
    Cancel { id: String },
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Query {
    Stock { item: String },
    Status { id: String },
}

#[derive(Default, Deserialize, JsonSchema, Serialize)]
struct Stock {
    available: i64,
    price: i64,
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Order {
    id: String,
    customer: String,
    item: String,
    quantity: i64,
    amount: i64,
    status: String,
}

#[derive(Serialize)]
struct Charge {
    order: String,
    amount: i64,
}

pub struct Orders;
lockstep::export!(Orders);

impl Machine for Orders {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        match from_json(request)? {
            Call::Restock { .. } if !matches!(context.caller().role, Role::Admin | Role::Anonymous) => {
                reject!("only an admin may restock")
            }
            Call::Restock { quantity, .. } | Call::Order { quantity, .. } if !(1..=1_000_000).contains(&quantity) => {
                reject!("the quantity must be from 1 to 1000000")
            }
            Call::Restock { price: ..1 | 1_000_001.., .. } => reject!("the price must be from 1 to 1000000"),
            Call::Restock { item, quantity, price } => Ok(to_json(&add_stock(context, &item, quantity, Some(price))?)),
            Call::Order { id, item, quantity } => Ok(to_json(&place(context, id, item, quantity)?)),
            Call::Cancel { id } => Ok(to_json(&cancel(context, &id)?)),
        }
    }

    fn query(context: &Context, request: &[u8]) -> Result<Vec<u8>> {
        match from_json(request)? {
            Query::Stock { item } => Ok(to_json(&stock(context, &item))),
            Query::Status { id } => Ok(to_json(&own_order(context, &id)?)),
        }
    }

    fn on_answer(context: &mut Context, answer: &Answer) -> Result<()> {
        let (kind, id) = answer.tag.split_once('/').expect("each tag names an order");
        let order: Order = context.get_json(format!("order/{id}")).expect("orders are never deleted");
        let status = match (kind, answer.status) {
            ("refund", 200..300) => "refunded",
            // Even after a 404, the charge may still arrive. A person must then look at the provider's books.
            ("refund", _) => "unresolved",
            (_, 200..300) => "paid",
            // The provider may have charged before the delivery failed, or before it sent a redirect.
            _ if answer.uncertain => "refunding",
            (_, 0) => "expired",
            _ => "declined",
        };
        if kind == "charge" && status != "paid" {
            add_stock(context, &order.item, order.quantity, None)?;
        }
        if status == "refunding" {
            let refund = Message::post("/refunds").json(&json!({ "order": id }));
            context.send("payments", refund.tag(format!("refund/{id}")));
        }
        context.delete(format!("charge/{id}"));
        save(context, &Order { status: status.into(), ..order });
        Ok(())
    }

    fn describe() -> String {
        let calls = Routes::calls::<Call>().reply::<Stock>("restock").reply::<Order>("order").reply::<Order>("cancel");
        calls.queries::<Query>().reply::<Stock>("stock").reply::<Order>("status").finish()
    }
}

fn place(context: &mut Context, id: String, item: String, quantity: i64) -> Result<Order> {
    if context.get(format!("order/{id}")).is_some() {
        reject!("order {id} already exists");
    }
    let amount = quantity * add_stock(context, &item, -quantity, None)?.price;
    let charge = Message::post("/charges").json(&Charge { order: id.clone(), amount }).tag(format!("charge/{id}"));
    let sent = context.send("payments", charge.deadline(Duration::from_secs(60)));
    context.put_json(format!("charge/{id}"), &sent);
    let order = Order { id, customer: context.caller().name, item, quantity, amount, status: "pending".into() };
    save(context, &order);
    Ok(order)
}

fn cancel(context: &mut Context, id: &str) -> Result<Order> {
    let order = own_order(context, id)?;
    let Some(charge) = context.get_json(format!("charge/{id}")) else { reject!("order {id} is no longer pending") };
    context.cancel_message(charge);
    Ok(order)
}

/// Returns an order to its customer or an admin.
fn own_order(context: &Context, id: &str) -> Result<Order> {
    match (context.caller(), context.get_json::<Order>(format!("order/{id}"))) {
        (who, Some(order)) if who.name == order.customer || who.role == Role::Admin => Ok(order),
        _ => reject!("order {id} does not exist"),
    }
}

fn stock(context: &Context, item: &str) -> Stock {
    context.get_json(format!("stock/{item}")).unwrap_or_default()
}

fn add_stock(context: &mut Context, item: &str, quantity: i64, price: Option<i64>) -> Result<Stock> {
    let old = stock(context, item);
    let new = Stock { available: old.available + quantity, price: price.unwrap_or(old.price) };
    if new.available < 0 {
        reject!("not enough stock of {item}");
    }
    context.put_json(format!("stock/{item}"), &new);
    Ok(new)
}

fn save(context: &mut Context, order: &Order) {
    context.put_json(format!("order/{}", order.id), order);
    // Every client can watch events, so they name no customer.
    context.emit_json("order", &json!({ "id": order.id, "status": order.status }));
}
