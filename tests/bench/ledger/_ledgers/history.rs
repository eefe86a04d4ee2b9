//! Fills a service with the records of old transfers, far faster than the ledger could make them.

use lockstep::{Context, Machine, Result, Routes, from_json, json, to_json};
use schemars::JsonSchema;
use serde::Deserialize;

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Request {
    Fill { first: u64, size: u64 },
}

pub struct History;
lockstep::export!(History);

impl Machine for History {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        let Request::Fill { first, size } = from_json(request)?;
        for number in first..first + size {
            let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let record = json!({ "from": random % 10_000, "to": (random >> 20) % 10_000, "amount": 1 + number % 100 });
            context.put_json(format!("transfer/{number:012x}-{random:016x}"), &record);
        }
        Ok(to_json(&size))
    }

    fn describe() -> String {
        Routes::calls::<Request>().finish()
    }
}
