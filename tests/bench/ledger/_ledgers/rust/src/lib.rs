//! The ledger as a Lockstep machine. Lockstep itself handles the idempotency key.

use lockstep::{Context, Machine, Result, Routes, from_json, json, reject, to_json};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The edit benchmark replaces this text.
const EDITION: &str = "unedited";

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Request {
    Transfer { id: String, from: u32, to: u32, amount: u64 },
    Open { first: u32, size: u32, balance: u64 },
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Query {
    Balance { account: u32 },
    Balances { first: u32, size: u32 },
    Count { start: String },
    Edition {},
}

#[derive(Serialize, Deserialize)]
struct Record {
    from: u32,
    to: u32,
    amount: u64,
}

#[derive(Serialize, JsonSchema)]
struct Transferred {
    id: String,
}

#[derive(Serialize, JsonSchema)]
struct Balance {
    balance: u64,
}

pub struct Ledger;
lockstep::export!(Ledger);

impl Machine for Ledger {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        Ok(match from_json(request)? {
            Request::Transfer { id, from, to, amount } => to_json(&transfer(context, id, Record { from, to, amount })?),
            Request::Open { first, size, balance } => {
                (first..first + size).for_each(|account| context.put_json(key(account), &balance));
                to_json(&size)
            }
        })
    }

    fn query(context: &Context, request: &[u8]) -> Result<Vec<u8>> {
        Ok(match from_json(request)? {
            Query::Balance { account } => to_json(&Balance { balance: load(context, account)? }),
            Query::Balances { first, size } => {
                to_json(&(first..first + size).map(|account| load(context, account)).collect::<Result<Vec<_>>>()?)
            }
            Query::Count { start } => {
                let mut keys = context.range(start, "transfer0").map(|(key, _)| key);
                let (count, next) = (keys.by_ref().take(1000).count(), keys.next().unwrap_or_default());
                to_json(&json!({ "count": count, "next": String::from_utf8_lossy(&next) }))
            }
            Query::Edition {} => to_json(&EDITION),
        })
    }

    fn describe() -> String {
        let calls = Routes::calls::<Request>().reply::<Transferred>("transfer");
        calls.queries::<Query>().reply::<Balance>("balance").finish()
    }
}

fn transfer(context: &mut Context, id: String, record: Record) -> Result<Transferred> {
    let Record { from, to, amount } = record;
    if amount == 0 || from == to {
        reject!("invalid transfer");
    }
    let available = load(context, from)?;
    if available < amount {
        reject!("insufficient funds");
    }
    context.put_json(key(from), &(available - amount));
    context.put_json(key(to), &(load(context, to)? + amount));
    context.put_json(format!("transfer/{id}"), &record);
    Ok(Transferred { id })
}

fn load(context: &Context, account: u32) -> Result<u64> {
    context.get_json(key(account)).ok_or_else(|| "no such account".into())
}

fn key(account: u32) -> String {
    format!("account/{account}")
}
