//! `lockstep outbox status` and `lockstep outbox list`.

use std::collections::BTreeSet;

use lockstep_backup::format_time;
use lockstep_client::outbox::Outbox;
use lockstep_types::control::{BATCH_MAX, Cursor};
use lockstep_types::outbox::{History, Message, MessageState, OutboxStatus};
use serde_json::{Value, json};

use super::Printed;
use crate::CliError;
use crate::output::has_colours;
use crate::output::table::{Cell, render};
use crate::text::{one_line, text_or_hex};

pub async fn status(outbox: &Outbox) -> Result<Printed, CliError> {
    let status = outbox.status().await?;
    let destinations: Vec<Value> = names(&status).into_iter().map(|name| destination(&status, name)).collect();
    let senders = status.senders.iter();
    let senders: Vec<Value> = senders
        .map(|it| json!({"sender": it.stream.to_string(), "bytes": it.bytes, "last": format_time(it.last)}))
        .collect();
    let mut text = String::from(if status.is_paused { "delivery is paused until `outbox resume`\n\n" } else { "" });
    text += &match destinations.is_empty() {
        true => "the service has no destinations\n".to_owned(),
        false => table(["destination", "type", "messages", "unhandled", "bytes", "oldest"], &destinations),
    };
    if !senders.is_empty() {
        text += &format!("\n{}", table(["sender", "bytes", "last"], &senders));
    }
    let (paused, workers) = (status.is_paused, &status.declaration.workers);
    Ok((text, json!({"paused": paused, "destinations": destinations, "workers": workers, "senders": senders})))
}

/// Returns the destinations that are declared or still have messages.
fn names(status: &OutboxStatus) -> BTreeSet<&str> {
    let declared = status.declaration.destinations.iter().map(|it| &*it.name);
    declared.chain(status.backlogs.iter().map(|it| &*it.destination)).collect()
}

fn destination(status: &OutboxStatus, name: &str) -> Value {
    let kind = status.declaration.destination(name).map(|it| if it.is_lockstep { "Lockstep" } else { "HTTP" });
    let backlog = status.backlogs.iter().find(|it| it.destination == name).cloned().unwrap_or_default();
    json!({
        "destination": name,
        "type": kind.unwrap_or("undeclared"),
        "messages": backlog.messages,
        "unhandled": backlog.unhandled,
        "bytes": backlog.bytes,
        "oldest": (backlog.messages > 0).then(|| format_time(backlog.oldest)),
    })
}

pub async fn check_exists(outbox: &Outbox, destination: &str) -> Result<(), CliError> {
    let missing = || CliError::Unmet(format!("the service has no destination {destination}; see `lockstep outbox`"));
    names(&outbox.status().await?).contains(destination).then_some(()).ok_or_else(missing)
}

pub async fn list(outbox: &Outbox, destination: &str, mut after: u64, limit: u64) -> Result<Printed, CliError> {
    let mut messages = Vec::new();
    let next = 'pages: loop {
        // One message beyond the limit shows whether more follow.
        let wanted = (limit - messages.len() as u64).saturating_add(1).min(BATCH_MAX as u64);
        let page = outbox.list(Cursor::new(destination, after, wanted as u32)).await?;
        if page.messages.is_empty() {
            break None;
        }
        let histories = outbox.history(destination, page.messages.iter().map(|(it, _)| it.key.id).collect()).await?;
        for (index, (found, state)) in page.messages.iter().enumerate() {
            if messages.len() as u64 == limit {
                break 'pages Some(after);
            }
            after = found.key.id;
            messages.push(message(found, state, histories.as_ref().and_then(|all| all.get(index))));
        }
    };
    if messages.is_empty() {
        check_exists(outbox, destination).await?;
    }
    let columns = ["id", "state", "sent", "method", "path", "key", "attempts", "running", "uncertain", "error"];
    let mut text = table(columns, &messages);
    text.extend(next.map(|id| format!("more follow with --after {id}")));
    Ok((text, json!({"messages": messages, "next": next})))
}

fn message(Message { key, sent_at, request, .. }: &Message, state: &MessageState, history: Option<&History>) -> Value {
    let (state, result) = match state {
        MessageState::Ready(_) => ("ready", None),
        MessageState::Answered(answer) => ("unhandled", Some(&answer.result)),
        _ => ("waiting", None),
    };
    let answer = result.map(|result| match result {
        Ok(response) => with_body(json!({"status": response.status, "headers": response.headers}), &response.body),
        Err(reason) => json!({"failure": reason}),
    });
    let error = history.and_then(|history| history.last_error.as_ref());
    let value = json!({
        "id": key.id,
        "state": state,
        "sent": format_time(*sent_at),
        "key": request.own_key().map_or_else(|| key.to_string(), str::to_owned),
        "method": request.method,
        "path": request.path,
        "headers": request.headers,
        "answer": answer,
        "attempts": history.map(|history| history.attempts),
        "running": history.map(|history| history.is_running && result.is_none()),
        "uncertain": history.map(|history| history.is_uncertain),
        "error": error.map(|(_, cause)| cause),
        "failed": error.map(|(time, _)| format_time(*time)),
        "deadline": history.and_then(|history| history.deadline).map(format_time),
        "cancelled": history.map(|history| history.is_cancelled),
    });
    with_body(value, &request.body)
}

fn with_body(mut value: Value, body: &[u8]) -> Value {
    let (field, body) = text_or_hex("body", body);
    value[field] = body;
    value
}

/// Renders these fields of each object.
fn table<const COLUMNS: usize>(fields: [&str; COLUMNS], objects: &[Value]) -> String {
    let cell = |value: &Value| match value {
        Value::Null => Cell::from("-"),
        Value::String(text) => one_line(text).into(),
        number => number.to_string().into(),
    };
    let rows: Vec<_> = objects.iter().map(|object| fields.map(|field| cell(&object[field]))).collect();
    render(fields.map(str::to_uppercase).each_ref().map(String::as_str), &rows, has_colours())
}
