//! The torture test's guest: versioned registers that announce each write as an event.
//!
//! A write can ask to fail after it has changed the state and emitted its event. Neither may then be seen.

use lockstep::{Context, Machine, Result, from_json, json, reject, to_json};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct Write {
    key: String,
    value: u64,
    /// The version that the register must have.
    expected: Option<u64>,
    fail: Option<Fail>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Fail {
    Reject,
    Trap,
}

#[derive(Default, Deserialize, Serialize)]
struct Register {
    version: u64,
    value: u64,
}

pub struct Registers;
lockstep::export!(Registers);

impl Machine for Registers {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        let Write { key, value, expected, fail } = from_json(request)?;
        let old: Register = context.get_json(&key).unwrap_or_default();
        if expected.is_some_and(|expected| expected != old.version) {
            return Self::query(context, key.as_bytes());
        }
        let version = old.version + 1;
        context.put_json(&key, &Register { version, value });
        context.emit_json("written", &json!({ "key": key, "version": version, "value": value }));
        match fail {
            Some(Fail::Reject) => reject!("failed on request"),
            Some(Fail::Trap) => panic!("failed on request"),
            None => Ok(to_json(&json!({ "outcome": "written", "version": version }))),
        }
    }

    fn query(context: &Context, key: &[u8]) -> Result<Vec<u8>> {
        let Register { version, value } = context.get_json(key).unwrap_or_default();
        Ok(to_json(&json!({ "outcome": "found", "version": version, "found": value })))
    }
}
