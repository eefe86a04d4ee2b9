//! A lock service with leases and fencing tokens.
//!
//! A holder can stall until its lease has expired, and then act as if it still held the lock. Every acquisition
//! therefore gets a higher token. The protected resource must refuse a token below the highest that it has seen.

use std::time::Duration;

use lockstep::{Context, Machine, Result, from_json, json, reject, to_json};
use serde::{Deserialize, Serialize};

const LEASE_MS_MAX: u64 = 3_600_000;
const LAST_TOKEN: &str = "last-token";

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Request {
    Acquire { lock: String, owner: String, lease_ms: u64 },
    Renew { lock: String, token: u64, lease_ms: u64 },
    Release { lock: String, token: u64 },
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Query {
    Holder { lock: String },
}

#[derive(Deserialize, Serialize)]
struct Holder {
    owner: String,
    token: u64,
}

pub struct Locks;
lockstep::export!(Locks);

impl Machine for Locks {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        let holder = match from_json(request)? {
            Request::Acquire { lock, owner, lease_ms } => {
                start_lease(context, &lock, lease_ms)?;
                acquire(context, &lock, owner)?
            }
            Request::Renew { lock, token, lease_ms } => {
                start_lease(context, &lock, lease_ms)?;
                held_with(context, &lock, token)?
            }
            Request::Release { lock, token } => {
                let holder = held_with(context, &lock, token)?;
                context.cancel_timer(&lock);
                free(context, &lock, &holder, "released");
                holder
            }
        };
        Ok(to_json(&holder))
    }

    fn query(context: &Context, request: &[u8]) -> Result<Vec<u8>> {
        let Query::Holder { lock } = from_json(request)?;
        Ok(to_json(&holder(context, &lock)))
    }

    fn on_timer(context: &mut Context, lock: &str) -> Result<()> {
        if let Some(holder) = holder(context, lock) {
            free(context, lock, &holder, "expired");
        }
        Ok(())
    }
}

/// Replaces the lock's timer. If the request is then rejected, the previous timer stays.
fn start_lease(context: &mut Context, lock: &str, lease_ms: u64) -> Result<()> {
    if !(1..=LEASE_MS_MAX).contains(&lease_ms) {
        reject!("lease_ms must be from 1 to {LEASE_MS_MAX}");
    }
    context.set_timer(lock, Duration::from_millis(lease_ms));
    Ok(())
}

fn acquire(context: &mut Context, lock: &str, owner: String) -> Result<Holder> {
    if let Some(holder) = holder(context, lock) {
        reject!("lock {lock} is held by {}", holder.owner);
    }
    let holder = Holder { owner, token: context.get_json(LAST_TOKEN).unwrap_or(0) + 1 };
    context.put_json(LAST_TOKEN, &holder.token);
    context.put_json(key(lock), &holder);
    announce(context, lock, &holder, "acquired");
    Ok(holder)
}

fn free(context: &mut Context, lock: &str, holder: &Holder, topic: &str) {
    context.delete(key(lock));
    announce(context, lock, holder, topic);
}

fn announce(context: &mut Context, lock: &str, holder: &Holder, topic: &str) {
    context.emit_json(topic, &json!({ "lock": lock, "owner": holder.owner, "token": holder.token }));
}

fn held_with(context: &Context, lock: &str, token: u64) -> Result<Holder> {
    match holder(context, lock) {
        Some(holder) if holder.token == token => Ok(holder),
        _ => reject!("token {token} does not hold lock {lock}"),
    }
}

fn holder(context: &Context, lock: &str) -> Option<Holder> {
    context.get_json(key(lock))
}

fn key(lock: &str) -> String {
    format!("lock/{lock}")
}

#[cfg(test)]
mod tests {
    use lockstep::testing::{Failure, Service};

    use super::*;

    #[test]
    fn timer_fails_without_a_handler() {
        struct Forgetful;
        impl Machine for Forgetful {
            fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
                Locks::apply(context, request)
            }
        }
        let mut locks = Service::new::<Forgetful>();
        acquire(&mut locks, "a").unwrap();
        assert!(locks.advance(Duration::from_secs(1)).is_err());
    }

    fn acquire(locks: &mut Service, owner: &str) -> std::result::Result<String, Failure> {
        locks.call(json!({ "acquire": { "lock": "db", "owner": owner, "lease_ms": 1000 } }).to_string())
    }

    #[test]
    fn expired_holder_is_fenced() {
        let mut locks = Service::new::<Locks>();
        assert_eq!(acquire(&mut locks, "x").unwrap(), r#"{"owner":"x","token":1}"#);
        locks.advance(Duration::from_millis(999)).unwrap();
        assert_eq!(acquire(&mut locks, "y").unwrap_err().detail, "lock db is held by x");
        locks.advance(Duration::from_millis(1)).unwrap();
        assert_eq!(acquire(&mut locks, "y").unwrap(), r#"{"owner":"y","token":2}"#);
        let failure = locks.call(r#"{"release":{"lock":"db","token":1}}"#).unwrap_err();
        assert_eq!(failure.detail, "token 1 does not hold lock db");
    }

    #[test]
    fn renewal_extends_the_lease() {
        let mut locks = Service::new::<Locks>();
        acquire(&mut locks, "x").unwrap();
        locks.call(r#"{"renew":{"lock":"db","token":1,"lease_ms":5000}}"#).unwrap();
        locks.advance(Duration::from_millis(4999)).unwrap();
        assert_eq!(locks.query(r#"{"holder":{"lock":"db"}}"#).unwrap(), r#"{"owner":"x","token":1}"#);
        locks.advance(Duration::from_millis(1)).unwrap();
        assert_eq!(locks.events.last().unwrap().topic, "expired");
    }
}
