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
    let senders: Vec<Value> = status
        .senders
        .iter()
        .map(|sender| {
            json!({"sender": sender.stream.to_string(), "bytes": sender.bytes, "last": format_time(sender.last)})
        })
        .collect();

    let mut text = String::new();
    if status.is_paused {
        text += "delivery is paused until `outbox resume`\n\n";
    }
    if destinations.is_empty() {
        text += "the service has no destinations\n";
    } else {
        text += &table(["destination", "type", "messages", "unhandled", "bytes", "oldest"], &destinations);
    }
    if !senders.is_empty() {
        text += &format!("\n{}", table(["sender", "bytes", "last"], &senders));
    }
    let value = json!({
        "paused": status.is_paused,
        "destinations": destinations,
        "workers": status.declaration.workers,
        "senders": senders,
    });
    Ok((text, value))
}

/// Returns the destinations that are declared or still have messages.
fn names(status: &OutboxStatus) -> BTreeSet<&str> {
    let declared = status.declaration.destinations.iter().map(|destination| &*destination.name);
    declared.chain(status.backlogs.iter().map(|backlog| &*backlog.destination)).collect()
}

fn destination(status: &OutboxStatus, name: &str) -> Value {
    let kind = match status.declaration.destination(name) {
        Some(declared) if declared.is_lockstep => "Lockstep",
        Some(_) => "HTTP",
        None => "undeclared",
    };
    let backlog = status.backlogs.iter().find(|backlog| backlog.destination == name).cloned().unwrap_or_default();
    json!({
        "destination": name,
        "type": kind,
        "messages": backlog.messages,
        "unhandled": backlog.unhandled,
        "bytes": backlog.bytes,
        "oldest": (backlog.messages > 0).then(|| format_time(backlog.oldest)),
    })
}

pub async fn check_exists(outbox: &Outbox, destination: &str) -> Result<(), CliError> {
    let status = outbox.status().await?;
    if !names(&status).contains(destination) {
        return Err(CliError::Unmet(format!("the service has no destination {destination}; see `lockstep outbox`")));
    }
    Ok(())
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
        let ids = page.messages.iter().map(|(message, _)| message.key.id).collect();
        let histories = outbox.history(destination, ids).await?;
        for (index, (found, state)) in page.messages.iter().enumerate() {
            if messages.len() as u64 == limit {
                break 'pages Some(after);
            }
            after = found.key.id;
            let history = histories.as_ref().and_then(|histories| histories.get(index));
            messages.push(message(found, state, history));
        }
    };
    if messages.is_empty() {
        check_exists(outbox, destination).await?;
    }

    let columns = ["id", "state", "sent", "method", "path", "key", "attempts", "running", "uncertain", "error"];
    let mut text = table(columns, &messages);
    if let Some(id) = next {
        text += &format!("more follow with --after {id}");
    }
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
    let header = fields.map(str::to_uppercase);
    render(header.each_ref().map(String::as_str), &rows, has_colours())
}
