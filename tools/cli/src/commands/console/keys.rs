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
            let sight = session.last().await?;
            let mut options = sight.admin.service.client_options();
            // The reader moves to the next endpoint only after a timeout.
            let ready = sight.rows.iter().filter(|row| row.status().is_some_and(|status| status.is_ready()));
            options = ClientOptions { endpoints: ready.map(|row| row.address.clone()).collect(), ..options };
            let token = session.token().await.ok();
            lockstep_backup::etcd::read_page(&options, token.as_deref(), scan.start, scan.end, scan.limit)
                .await
                .map_err(CliError::Failed)?
        }
    };
    let entry = |(key, value): (Bytes, Bytes)| {
        Entry::new(key, value.slice(..value.len().min(value_bytes as usize)), value.len() as u32)
    };
    Ok((found.into_iter().map(entry).collect(), has_more))
}

pub(super) async fn list(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let (entries, has_more) = read(session, fields.range()?, PREVIEW_BYTES).await?;
    Ok(json!({"entries": Value::from_iter(entries.iter().map(preview)), "more": has_more}))
}

pub(super) async fn search(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let (index, search, cursor) = (fields.text("index")?, fields.text("search")?, fields.text("cursor").ok());
    let page = indexes::read(&session.state().await?, index, search, cursor, PREVIEW_BYTES).await?;
    Ok(json!({"entries": Value::from_iter(page.entries.iter().map(preview)), "cursor": page.cursor}))
}

fn preview(Entry { key, value, size, .. }: &Entry) -> Value {
    // Text that was cut inside a character is still text.
    let is_cut = |error: &std::str::Utf8Error| error.error_len().is_none() && value.len() < *size as usize;
    let end = str::from_utf8(value).err().filter(is_cut).map_or(value.len(), |error| error.valid_up_to());
    with_bytes(with_bytes(json!({ "size": size }), "key", key), "value", &value[..end])
}

pub(super) async fn get(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let key = fields.bytes("key")?;
    let (entries, _) = read(session, Range::new(key.clone(), 1), u32::MAX).await?;
    let found = entries.into_iter().find(|entry| entry.key == key);
    Ok(found.map_or(json!({ "size": null }), |entry| with_bytes(json!({ "size": entry.size }), "value", &entry.value)))
}

/// Sets `key` to `value` or deletes it, if it has the value `expected` or both are absent.
pub(super) async fn write(session: &Session, fields: &Fields) -> Result<Value, CliError> {
    let (key, value, expected) =
        (fields.bytes("key")?, fields.optional_bytes("value")?, fields.optional_bytes("expected")?);
    let has_held = match session.machine().await? {
        MachineKind::Wasm => {
            let written = session.state().await?.write(key, value, Guard::expecting(expected.as_deref())).await;
            written.map_err(explain)? != Written::Refused
        }
        MachineKind::KeyValue | MachineKind::KeyValueWithFaults => {
            let compare =
                Compare { key: key.clone(), expected: expected.map_or(Expected::Version(0), Expected::Value) };
            let change =
                value.map_or(KvOperation::Delete { key: key.clone() }, |value| KvOperation::Put { key, value });
            let transaction = Transaction { compares: vec![compare], then: vec![change], otherwise: Vec::new() };
            session.client().await?.kv().transaction(transaction).await?.held
        }
        MachineKind::Etcd => return Err(CliError::Usage("change the keys of this service with etcdctl".to_owned())),
    };
    if has_held {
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
