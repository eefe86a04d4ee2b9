//! `lockstep kv txn`: parses a transaction from the command line, runs it and prints the results.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use clap::Args;
use lockstep_client::{Compare, Expected, Kv, KvOperation, OperationReply, Transaction, TransactionReply};
use lockstep_types::limits::REQUEST_BYTES_MAX;
use serde_json::{Value, json};

use super::format::Format;
use super::value::read_file;
use super::{stored, with_key, write_error};
use crate::CliError;
use crate::files::input;
use crate::output::Output;

/// Arguments of `kv txn`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct TxnArgs {
    /// Condition: KEY=version:N, KEY=value:VALUE, KEY=value-file:FILE, KEY=exists, or KEY=missing (also KEY=absent).
    /// May be repeated; all must be met.
    #[arg(long = "if", value_name = "CONDITION")]
    compares: Vec<OsString>,
    /// Operation to run if the conditions are met: 'put KEY VALUE', 'put-file KEY FILE', 'get KEY' or 'delete KEY',
    /// with shell quoting. May be repeated; operations run in order.
    #[arg(long, value_name = "OPERATION")]
    then: Vec<OsString>,
    /// Operation to run if a condition is not met. May be repeated.
    #[arg(long = "else", value_name = "OPERATION")]
    otherwise: Vec<OsString>,
}

impl TxnArgs {
    /// Parses the arguments, and reads the files that they name.
    pub(super) fn transaction(&self, format: Format) -> Result<Transaction, CliError> {
        let operations = |list: &[OsString]| -> Result<Vec<KvOperation>, CliError> {
            list.iter().map(|text| operation(text.as_bytes(), format)).collect()
        };
        let compares = self.compares.iter().map(|text| condition(text.as_bytes(), format)).collect::<Result<_, _>>()?;
        Ok(Transaction { compares, then: operations(&self.then)?, otherwise: operations(&self.otherwise)? })
    }
}

/// Runs the transaction and prints the result of each operation.
///
/// # Errors
/// Fails if the request fails, the output cannot be written, or a condition is not met.
pub async fn run(kv: &Kv, transaction: Transaction, format: Format) -> Result<(), CliError> {
    let Transaction { then, otherwise, .. } = &transaction;
    let result = kv.transaction(transaction.clone()).await.map_err(|error| {
        let written = then.iter().chain(otherwise).find(|operation| !matches!(operation, KvOperation::Get { .. }));
        match written {
            Some(operation) => write_error(operation.key(), format)(error),
            None => error.into(),
        }
    })?;

    let operations = if result.held { then } else { otherwise };
    // `print` adds the final newline.
    let text = lines(operations, &result.replies, format);
    match (format.output, text.strip_suffix(b"\n")) {
        (Output::Table, None) => {}
        (output, text) => output.print(text.unwrap_or_default(), &value(operations, &result, format))?,
    }
    if result.held {
        return Ok(());
    }
    if otherwise.is_empty() {
        return Err(CliError::Unmet("a condition was not met; nothing was changed".to_owned()));
    }
    Err(CliError::Unmet("a condition was not met; the --else operations were executed".to_owned()))
}

/// Parses a condition. The key may contain `=`; it ends at the first `=` that is followed by a valid predicate.
fn condition(text: &[u8], format: Format) -> Result<Compare, CliError> {
    for index in (1..text.len()).filter(|index| text[*index] == b'=') {
        if let Some(expected) = predicate(&text[index + 1..], format)? {
            return Ok(Compare { key: decode(&text[..index], format)?, expected });
        }
    }
    Err(CliError::Usage(format!(
        "{} is not a valid condition; use KEY=version:3, KEY=value:x, KEY=exists or KEY=missing",
        describe(text)
    )))
}

/// Parses the part of a condition after the `=`. Returns `None` if it is not one of the predicates.
fn predicate(text: &[u8], format: Format) -> Result<Option<Expected>, CliError> {
    let mut parts = text.splitn(2, |byte| *byte == b':');
    let name = parts.next().unwrap_or_default();
    let argument = parts.next();
    Ok(Some(match (name, argument) {
        (b"version", Some(digits)) => {
            let version = String::from_utf8_lossy(digits).parse().map_err(|_| {
                CliError::Usage(format!("{} is not a valid version; expected a whole number", describe(digits)))
            })?;
            Expected::Version(version)
        }
        (b"value", Some(value)) => Expected::Value(decode(value, format)?),
        (b"value-file", Some(file)) => Expected::Value(read(file)?),
        (b"exists", None) => Expected::Exists,
        (b"missing" | b"absent", None) => Expected::Version(0),
        _ => return Ok(None),
    }))
}

fn operation(text: &[u8], format: Format) -> Result<KvOperation, CliError> {
    let words = shlex::bytes::split(text);
    let words = words.ok_or_else(|| CliError::Usage(format!("unbalanced quotes in {}", describe(text))))?;
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    match words[..] {
        [b"put", key, value] => {
            if lost_characters(text, value) {
                eprintln!(
                    "lockstep: warning: shell quoting applies inside an operation, so the value is {}; put single \
                     quotes around it to keep every character",
                    describe(value)
                );
            }
            Ok(KvOperation::put(decode(key, format)?, decode(value, format)?))
        }
        [b"put-file", key, file] => Ok(KvOperation::put(decode(key, format)?, read(file)?)),
        [b"get", key] => Ok(KvOperation::get(decode(key, format)?)),
        [b"delete" | b"del", key] => Ok(KvOperation::delete(decode(key, format)?)),
        _ => Err(CliError::Usage(format!(
            "{} is not a valid operation; use 'put KEY VALUE', 'get KEY' or 'delete KEY', and quote arguments that \
             contain spaces",
            describe(text)
        ))),
    }
}

/// Returns `true` if an operation ends with a value that is not quoted, and splitting changed that value.
fn lost_characters(operation: &[u8], value: &[u8]) -> bool {
    let operation = operation.trim_ascii_end();
    !operation.ends_with(value) && !matches!(operation.last(), Some(b'\'' | b'"'))
}

fn decode(word: &[u8], format: Format) -> Result<Bytes, CliError> {
    format.decode(OsStr::from_bytes(word))
}

fn describe(text: &[u8]) -> String {
    Format::default().describe(text)
}

fn read(file: &[u8]) -> Result<Bytes, CliError> {
    let file = Path::new(OsStr::from_bytes(file));
    // A second use would silently read an empty value.
    if input::is_standard_input(file) {
        return Err(CliError::Usage("a transaction cannot read a value from standard input; name a file".to_owned()));
    }
    read_file(file, REQUEST_BYTES_MAX)
}

fn name(operation: &KvOperation) -> &'static str {
    match operation {
        KvOperation::Put { .. } => "put",
        KvOperation::Get { .. } => "get",
        KvOperation::Delete { .. } => "delete",
    }
}

/// Formats one line per operation, with its result.
fn lines(operations: &[KvOperation], replies: &[OperationReply], format: Format) -> Vec<u8> {
    let mut lines = Vec::new();
    for (operation, reply) in operations.iter().zip(replies) {
        lines.extend_from_slice(name(operation).as_bytes());
        lines.push(b' ');
        lines.extend_from_slice(&format.cell(operation.key()));
        lines.extend_from_slice(b": ");
        match reply {
            OperationReply::Put { version } => lines.extend_from_slice(format!("version {version}").as_bytes()),
            OperationReply::Get { found: Some(found) } => lines.extend_from_slice(&format.cell(&found.value)),
            OperationReply::Delete { deleted: true } => lines.extend_from_slice(b"deleted"),
            OperationReply::Get { found: None } | OperationReply::Delete { deleted: false } => {
                lines.extend_from_slice(b"no such key");
            }
        }
        lines.push(b'\n');
    }
    lines
}

fn value(operations: &[KvOperation], result: &TransactionReply, format: Format) -> Value {
    let replies = operations.iter().zip(&result.replies).map(|(operation, reply)| {
        let mut fields = match reply {
            OperationReply::Put { version } => json!({"version": version}),
            OperationReply::Get { found: Some(found) } => stored(found, format),
            OperationReply::Get { found: None } => json!({"version": 0}),
            OperationReply::Delete { deleted } => json!({"deleted": deleted}),
        };
        fields["operation"] = json!(name(operation));
        with_key(operation.key(), fields, format)
    });
    json!({"held": result.held, "replies": replies.collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use lockstep_client::Versioned;

    use super::*;

    fn condition(text: &str) -> Result<Compare, String> {
        super::condition(text.as_bytes(), Format::default()).map_err(|error| error.to_string())
    }

    fn operation(text: &str) -> Result<KvOperation, String> {
        super::operation(text.as_bytes(), Format::default()).map_err(|error| error.to_string())
    }

    #[test]
    fn value_that_loses_characters_is_noticed() {
        let loses = |text: &str| lost_characters(text.as_bytes(), shlex::split(text).unwrap()[2].as_bytes());
        assert!([r#"put j {"a":"b"}"#, r"put k C:\dir", "put k v #1"].into_iter().all(loses));
        assert!(![r#"put j '{"a":"b"}' "#, r#"put 'a b' c"#, "put k ''"].into_iter().any(loses));
    }

    #[test]
    fn conditions_are_parsed() {
        assert_eq!(condition("k=version:3"), Ok(Compare::version("k", 3)));
        assert_eq!(condition("k=value:a=b c"), Ok(Compare::value("k", "a=b c")));
        assert_eq!(condition("k=value:"), Ok(Compare::value("k", "")));
        assert_eq!(condition("k=exists"), Ok(Compare::exists("k")));
        assert_eq!(condition("k=absent"), Ok(Compare::missing("k")));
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
            String::from_utf8(lines(&operations, &replies, Format::default())).unwrap(),
            "put a: version 4\nget a: 1\nget b: no such key\ndelete a: deleted\ndelete b: no such key\n"
        );
        assert_eq!(
            value(&operations, &TransactionReply { held: true, replies }, Format::default()),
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
