//! A bank ledger. Transfers move money between accounts and never change the total.

use std::collections::BTreeMap;

use lockstep::{Context, Machine, Result, Routes, from_json, json, reject, to_json};
use schemars::JsonSchema;
use serde::Deserialize;

/// Keeps sums far from an overflow.
const OPENING_BALANCE_MAX: u64 = 1_000_000_000;

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Request {
    Open { account: String, balance: u64 },
    Transfer { from: String, to: String, amount: u64 },
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Query {
    Balance { account: String },
    Total {},
}

pub struct Bank;
lockstep::export!(Bank);

impl Machine for Bank {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        match from_json(request)? {
            Request::Open { account, balance } => open(context, &account, balance),
            Request::Transfer { from, to, amount } => transfer(context, &from, &to, amount),
        }
    }

    fn query(context: &Context, request: &[u8]) -> Result<Vec<u8>> {
        Ok(to_json(&match from_json(request)? {
            Query::Balance { account } => json!({ "balance": load(context, &account)? }),
            Query::Total {} => json!({ "total": total(context) }),
        }))
    }

    /// Opens two accounts on a new service.
    fn migrate(context: &mut Context) -> Result<()> {
        if context.version == 1 {
            context.put_json(key("a"), &100);
            context.put_json(key("b"), &100);
        }
        Ok(())
    }

    fn describe() -> String {
        type Amounts = BTreeMap<String, u64>;
        let calls = Routes::calls::<Request>().reply::<Amounts>("open").reply::<Amounts>("transfer");
        calls.queries::<Query>().reply::<Amounts>("balance").reply::<Amounts>("total").finish()
    }
}

fn open(context: &mut Context, account: &str, balance: u64) -> Result<Vec<u8>> {
    if account.is_empty() {
        reject!("the account needs a name");
    }
    if balance > OPENING_BALANCE_MAX {
        reject!("the opening balance must be from 0 to {OPENING_BALANCE_MAX}");
    }
    if context.get(key(account)).is_some() {
        reject!("account {account} already exists");
    }
    context.put_json(key(account), &balance);
    Ok(to_json(&json!({ "balance": balance })))
}

fn transfer(context: &mut Context, from: &str, to: &str, amount: u64) -> Result<Vec<u8>> {
    if amount == 0 || from == to {
        reject!("a transfer needs a positive amount and two different accounts");
    }
    let available = load(context, from)?;
    if available < amount {
        reject!("insufficient funds: account {from} has {available}");
    }
    context.put_json(key(from), &(available - amount));
    // An error here also undoes the withdrawal.
    let received = load(context, to)? + amount;
    context.put_json(key(to), &received);
    context.emit_json("transfer", &json!({ "from": from, "to": to, "amount": amount }));
    Ok(to_json(&json!({ "from": available - amount, "to": received })))
}

fn total(context: &Context) -> u64 {
    context.prefix(key("")).json::<u64>().map(|(_, balance)| balance).sum()
}

fn load(context: &Context, account: &str) -> Result<u64> {
    context.get_json(key(account)).ok_or_else(|| format!("account {account} does not exist").into())
}

fn key(account: &str) -> String {
    format!("account/{account}")
}

#[cfg(test)]
mod tests {
    use lockstep::testing::Service;

    use super::Bank;

    #[test]
    fn transfer_moves_money() {
        let mut bank = Service::new::<Bank>();
        let reply = bank.call(r#"{"transfer":{"from":"a","to":"b","amount":5}}"#).unwrap();
        assert_eq!(reply, r#"{"from":95,"to":105}"#);
        assert_eq!(bank.events[0].topic, "transfer");
    }

    #[test]
    fn failed_transfer_changes_nothing() {
        let mut bank = Service::new::<Bank>();
        let failure = bank.call(r#"{"transfer":{"from":"a","to":"nobody","amount":5}}"#).unwrap_err();
        assert_eq!(failure.detail, "account nobody does not exist");
        assert_eq!(bank.query(r#"{"total":{}}"#).unwrap(), r#"{"total":200}"#);
    }
}
