//! `lockstep kv txn`: parses a transaction from the command line, runs it and prints the results.

use bytes::Bytes;
use clap::Args;
use lockstep_client::{Compare, Kv, KvOperation, OperationReply, Transaction, TransactionReply};
use serde_json::{Map, Value, json};

use super::{text_or_hex, write_error};
use crate::CliError;
use crate::output::Output;

/// Arguments of `kv txn`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct TxnArgs {
    /// Condition: KEY=version:N, KEY=value:TEXT, KEY=exists or KEY=missing. May be repeated; all must be met.
    #[arg(long = "if", value_name = "CONDITION", value_parser = condition)]
    compares: Vec<Compare>,
    /// Operation to run if the conditions are met: 'put KEY VALUE', 'get KEY' or 'delete KEY', with shell quoting. May
    /// be repeated; operations run in order.
    #[arg(long, value_name = "OPERATION", value_parser = operation)]
    then: Vec<KvOperation>,
    /// Operation to run if a condition is not met. May be repeated.
    #[arg(long = "else", value_name = "OPERATION", value_parser = operation)]
    otherwise: Vec<KvOperation>,
}

/// Runs the transaction and prints the result of each operation.
///
/// # Errors
/// Fails if the request fails, the output cannot be written, or a condition is not met.
pub async fn run(kv: &Kv, args: TxnArgs, output: Output) -> Result<(), CliError> {
    let TxnArgs { compares, then, otherwise } = args;
    let transaction = Transaction { compares, then: then.clone(), otherwise: otherwise.clone() };
    let result = kv.transaction(transaction).await.map_err(|error| {
        let written = then.iter().chain(&otherwise).find(|operation| !matches!(operation, KvOperation::Get { .. }));
        match written {
            Some(operation) => write_error(&String::from_utf8_lossy(operation.key()))(error),
            None => error.into(),
        }
    })?;
    let operations = if result.held { &then } else { &otherwise };
    // `print` adds the final newline.
    let text = lines(operations, &result.replies);
    match (output, text.strip_suffix(b"\n")) {
        (Output::Table, None) => {}
        (_, text) => output.print(text.unwrap_or_default(), &value(operations, &result))?,
    }
    match result.held {
        true => Ok(()),
        false if otherwise.is_empty() => {
            Err(CliError::Unmet("a condition was not met; nothing was changed".to_owned()))
        }
        false => Err(CliError::Unmet("a condition was not met; the --else operations were executed".to_owned())),
    }
}

/// Parses a condition. The key may contain `=`; it ends at the first `=` that is followed by a valid predicate.
fn condition(text: &str) -> Result<Compare, String> {
    for (index, _) in text.match_indices('=').filter(|(index, _)| *index > 0) {
        let (key, predicate) = (text[..index].to_owned(), &text[index + 1..]);
        if let Some(version) = predicate.strip_prefix("version:") {
            let version =
                version.parse().map_err(|_| format!("{version:?} is not a valid version; expected a whole number"))?;
            return Ok(Compare::version(key, version));
        }
        if let Some(value) = predicate.strip_prefix("value:") {
            return Ok(Compare::value(key, value.to_owned()));
        }
        match predicate {
            "exists" => return Ok(Compare::exists(key)),
            "missing" => return Ok(Compare::missing(key)),
            _ => {}
        }
    }
    Err(format!("{text:?} is not a valid condition; use KEY=version:3, KEY=value:x, KEY=exists or KEY=missing"))
}

fn operation(text: &str) -> Result<KvOperation, String> {
    let words = shlex::split(text).ok_or_else(|| format!("unbalanced quotes in {text:?}"))?;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
        ["put", key, value] => Ok(KvOperation::put(key.to_owned(), value.to_owned())),
        ["get", key] => Ok(KvOperation::get(key.to_owned())),
        ["delete", key] => Ok(KvOperation::delete(key.to_owned())),
        _ => Err(format!(
            "{text:?} is not a valid operation; use 'put KEY VALUE', 'get KEY' or 'delete KEY', and quote arguments \
             that contain spaces"
        )),
    }
}

fn name(operation: &KvOperation) -> &'static str {
    match operation {
        KvOperation::Put { .. } => "put",
        KvOperation::Get { .. } => "get",
        KvOperation::Delete { .. } => "delete",
    }
}

/// Formats one line per operation, with its result.
fn lines(operations: &[KvOperation], replies: &[OperationReply]) -> Vec<u8> {
    let mut lines = Vec::new();
    for (operation, reply) in operations.iter().zip(replies) {
        lines.extend_from_slice(name(operation).as_bytes());
        lines.push(b' ');
        lines.extend_from_slice(operation.key());
        lines.extend_from_slice(b": ");
        match reply {
            OperationReply::Put { version } => lines.extend_from_slice(format!("version {version}").as_bytes()),
            OperationReply::Get { found: Some(found) } => lines.extend_from_slice(&found.value),
            OperationReply::Delete { deleted: true } => lines.extend_from_slice(b"deleted"),
            OperationReply::Get { found: None } | OperationReply::Delete { deleted: false } => {
                lines.extend_from_slice(b"no such key");
            }
        }
        lines.push(b'\n');
    }
    lines
}

fn value(operations: &[KvOperation], result: &TransactionReply) -> Value {
    let replies = operations.iter().zip(&result.replies).map(|(operation, reply)| {
        let key: &Bytes = operation.key();
        let mut value = Map::from_iter([("operation".into(), json!(name(operation))), text_or_hex("key", key)]);
        match reply {
            OperationReply::Put { version } => value.extend([("version".into(), json!(version))]),
            OperationReply::Get { found: Some(found) } => {
                value.extend([text_or_hex("value", &found.value), ("version".into(), json!(found.version))]);
            }
            OperationReply::Get { found: None } => value.extend([("version".into(), json!(0))]),
            OperationReply::Delete { deleted } => value.extend([("deleted".into(), json!(deleted))]),
        }
        Value::from(value)
    });
    json!({"held": result.held, "replies": replies.collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use lockstep_client::Versioned;

    use super::*;

    #[test]
    fn conditions_are_parsed() {
        assert_eq!(condition("k=version:3"), Ok(Compare::version("k", 3)));
        assert_eq!(condition("k=value:a=b c"), Ok(Compare::value("k", "a=b c")));
        assert_eq!(condition("k=value:"), Ok(Compare::value("k", "")));
        assert_eq!(condition("k=exists"), Ok(Compare::exists("k")));
        assert_eq!(condition("a=b=missing"), Ok(Compare::missing("a=b")));
    }

    #[test]
    fn malformed_condition_is_rejected() {
        for text in ["", "k", "k=", "=missing", "k=missin", "k=version"] {
            let expected =
                format!("{text:?} is not a valid condition; use KEY=version:3, KEY=value:x, KEY=exists or KEY=missing");
            assert_eq!(condition(text), Err(expected));
        }
        assert_eq!(condition("k=version:x"), Err("\"x\" is not a valid version; expected a whole number".to_owned()));
    }

    #[test]
    fn operations_are_parsed() {
        assert_eq!(operation("put k v"), Ok(KvOperation::put("k", "v")));
        assert_eq!(operation(r#"put "my key" 'two words'"#), Ok(KvOperation::put("my key", "two words")));
        assert_eq!(operation("put k ''"), Ok(KvOperation::put("k", "")));
        assert_eq!(operation("  get k "), Ok(KvOperation::get("k")));
        assert_eq!(operation("delete k"), Ok(KvOperation::delete("k")));
    }

    #[test]
    fn malformed_operation_is_rejected() {
        for text in ["", "get", "get a b", "put k", "put k two words", "set k v"] {
            assert!(
                operation(text).is_err_and(|error| error.contains("is not a valid operation; use 'put KEY VALUE'")),
                "{text}"
            );
        }
        assert_eq!(operation("get 'k"), Err("unbalanced quotes in \"get 'k\"".to_owned()));
    }

    #[test]
    fn result_shows_each_operation() {
        let operations = ["put a 1", "get a", "get b", "delete a", "delete b"].map(|text| operation(text).unwrap());
        let replies = vec![
            OperationReply::Put { version: 4 },
            OperationReply::Get { found: Some(Versioned { value: "1".into(), version: 4 }) },
            OperationReply::Get { found: None },
            OperationReply::Delete { deleted: true },
            OperationReply::Delete { deleted: false },
        ];
        assert_eq!(
            String::from_utf8(lines(&operations, &replies)).unwrap(),
            "put a: version 4\nget a: 1\nget b: no such key\ndelete a: deleted\ndelete b: no such key\n"
        );
        assert_eq!(
            value(&operations, &TransactionReply { held: true, replies }),
            json!({"held": true, "replies": [
                {"operation": "put", "key": "a", "version": 4},
                {"operation": "get", "key": "a", "value": "1", "version": 4},
                {"operation": "get", "key": "b", "version": 0},
                {"operation": "delete", "key": "a", "deleted": true},
                {"operation": "delete", "key": "b", "deleted": false},
            ]})
        );
    }
}
