//! The console's state browser, for each kind of machine. It changes a key only if that still has the value that the
//! page has shown.

use std::time::Instant;

use bytes::Bytes;
use lockstep_client::state::{Entry, Guard, Range, Written};
use lockstep_client::{ClientOptions, Compare, Expected, KvOperation, Scan, Transaction};
use lockstep_machine::MachineKind;
use serde_json::{Value, json};

use super::api::{Fields, with_bytes};
use super::session::Session;
use crate::CliError;
use crate::commands::state::{explain, indexes};

/// The number of bytes of each value that a list shows.
const PREVIEW_BYTES: u32 = 256;

/// Returns a page of keys with at most `value_bytes` of each value, and whether more follow.
async fn read(session: &Session, range: Range, value_bytes: u32) -> Result<(Vec<Entry>, bool), CliError> {
    let scan = Scan { start: range.start.clone(), limit: range.limit, ..Scan::all() }.within(range.prefix.clone());
    let (found, has_more) = match session.machine().await? {
        MachineKind::Wasm => {
            let page = session.state().await?.scan(range, value_bytes).await?;
            return Ok((page.items, page.has_more));
        }
        MachineKind::KeyValue | MachineKind::KeyValueWithFaults => {
            let page = session.client().await?.kv().scan(scan).await?;
            (page.entries.into_iter().map(|entry| (entry.key, entry.found.value)).collect(), page.next.is_some())
        }
        MachineKind::Etcd => {
            let observation = session.last().await?;
            let mut options = observation.admin.service.client_options();
            // The reader moves to the next endpoint only after a timeout.
            let ready = observation.rows.iter().filter(|row| row.status().is_some_and(|status| status.is_ready()));
            options = ClientOptions { endpoints: ready.map(|row| row.address.clone()).collect(), ..options };
            let token = session.token().await.ok();
            lockstep_backup::etcd::read_page(&options, token.as_deref(), scan.start, scan.end, scan.limit)
                .await
                .map_err(CliError::Failed)?
        }
    };
    let entry = |(key, value): (Bytes, Bytes)| {
        let shown_bytes = value.len().min(value_bytes as usize);
        Entry::new(key, value.slice(..shown_bytes), value.len() as u32)
    };
    Ok((found.into_iter().map(entry).collect(), has_more))
}

pub(super) async fn list(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let (entries, has_more) = read(session, fields.range()?, PREVIEW_BYTES).await?;
    Ok(json!({"entries": Value::from_iter(entries.iter().map(preview)), "more": has_more}))
}

pub(super) async fn search(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let index = fields.text("index")?;
    let search = fields.text("search")?;
    let cursor = fields.text("cursor").ok();
    let page = indexes::read(&session.state().await?, index, search, cursor, PREVIEW_BYTES).await?;
    Ok(json!({"entries": Value::from_iter(page.entries.iter().map(preview)), "cursor": page.cursor}))
}

fn preview(Entry { key, value, size, .. }: &Entry) -> Value {
    let is_truncated = value.len() < *size as usize;
    let end = match str::from_utf8(value) {
        // Text that was cut inside a character is still text. The error has no length if the input ends too early.
        Err(error) if is_truncated && error.error_len().is_none() => error.valid_up_to(),
        _ => value.len(),
    };
    let object = with_bytes(json!({ "size": size }), "key", key);
    with_bytes(object, "value", &value[..end])
}

pub(super) async fn get(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let key = fields.bytes("key")?;
    // A key sorts first among those that have it as their prefix.
    let (entries, _) = read(session, Range::new(key.clone(), 1), u32::MAX).await?;
    match entries.into_iter().find(|entry| entry.key == key) {
        Some(entry) => Ok(with_bytes(json!({ "size": entry.size }), "value", &entry.value)),
        None => Ok(json!({ "size": null })),
    }
}

/// Sets `key` to `value` or deletes it, if it has the value `expected` or both are absent.
pub(super) async fn write(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let key = fields.bytes("key")?;
    let value = fields.optional_bytes("value")?;
    let expected = fields.optional_bytes("expected")?;
    let is_written = match session.machine().await? {
        MachineKind::Wasm => {
            let written = session.state().await?.write(key, value, Guard::expecting(expected.as_deref())).await;
            written.map_err(explain)? != Written::Refused
        }
        MachineKind::KeyValue | MachineKind::KeyValueWithFaults => {
            let expected = match expected {
                Some(value) => Expected::Value(value),
                // A key that does not exist has version 0.
                None => Expected::Version(0),
            };
            let compare = Compare { key: key.clone(), expected };
            let change = match value {
                Some(value) => KvOperation::Put { key, value },
                None => KvOperation::Delete { key },
            };
            let transaction = Transaction { compares: vec![compare], then: vec![change], otherwise: Vec::new() };
            session.client().await?.kv().transaction(transaction).await?.held
        }
        MachineKind::Etcd => return Err(CliError::Usage("change the keys of this service with etcdctl".to_owned())),
    };
    if is_written {
        Ok(json!({}))
    } else {
        Err(CliError::Unmet("nothing was changed, because the key has changed meanwhile".to_owned()))
    }
}

/// Makes a linearizable read that any client may make, so that an idle service has something to chart.
pub(super) async fn probe(session: &Session) -> Result<Value, CliError> {
    let began = Instant::now();
    match session.machine().await? {
        MachineKind::Wasm => drop(session.client().await?.machine().outbox().status().await?),
        _ => drop(read(session, Range::new("lockstep console", 1), 0).await?),
    }
    Ok(json!({ "ms": began.elapsed().as_secs_f64() * 1000.0 }))
}
