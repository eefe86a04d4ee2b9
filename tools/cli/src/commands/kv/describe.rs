//! Describes encoded key-value requests and replies in one line, for `lockstep receipt verify`.

use bytes::Bytes;
use lockstep_types::kv::{Expected, KvOperation, KvReply, KvRequest, OperationReply, Versioned};

/// Describes a request. Returns `None` if it does not decode.
pub fn request(body: &Bytes) -> Option<String> {
    Some(match KvRequest::decode(body.clone()).ok()? {
        KvRequest::Put { key, value } => operation(&KvOperation::Put { key, value }),
        KvRequest::Get { key } => operation(&KvOperation::Get { key }),
        KvRequest::Delete { key } => operation(&KvOperation::Delete { key }),
        KvRequest::CompareAndSet { key, expected, value } => {
            format!("if {} then {}", condition(&key, &expected), operation(&KvOperation::Put { key, value }))
        }
        KvRequest::Scan(scan) => {
            format!("scan from {} to {}, limit {}", quote(&scan.start), quote(&scan.end), scan.limit)
        }
        KvRequest::Transaction(transaction) => format!(
            "if {} then {} else {}",
            list(&transaction.compares, |compare| condition(&compare.key, &compare.expected)),
            list(&transaction.then, operation),
            list(&transaction.otherwise, operation),
        ),
    })
}

/// Describes a reply. Returns `None` if it does not decode.
pub fn reply(body: &Bytes) -> Option<String> {
    Some(match KvReply::decode(body.clone()).ok()? {
        KvReply::Written { version } => operation_reply(&OperationReply::Put { version }),
        KvReply::Found(found) => stored(&found),
        KvReply::Missing => operation_reply(&OperationReply::Get { found: None }),
        KvReply::Deleted => operation_reply(&OperationReply::Delete { deleted: true }),
        KvReply::Mismatch { current } => {
            let current = match &current {
                Some(current) => stored(current),
                None => "no such key".to_owned(),
            };
            format!("condition not met: {current}")
        }
        KvReply::Scanned(page) => {
            let entries = list(&page.entries, |entry| format!("{}: {}", quote(&entry.key), stored(&entry.found)));
            match page.next {
                Some(next) => format!("{entries}, continues at {}", quote(&next)),
                None => entries,
            }
        }
        KvReply::Transaction(done) => {
            format!(
                "conditions {}: {}",
                if done.held { "met" } else { "not met" },
                list(&done.replies, operation_reply)
            )
        }
        KvReply::Invalid | KvReply::Omitted | KvReply::TooLarge => "refused; nothing was changed".to_owned(),
    })
}

/// Quotes a key or a value, so that it cannot pass for a part of the description.
fn quote(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", bytes.escape_ascii()),
    }
}

fn list<T>(items: &[T], describe: impl Fn(&T) -> String) -> String {
    format!("[{}]", items.iter().map(describe).collect::<Vec<_>>().join("; "))
}

fn condition(key: &[u8], expected: &Expected) -> String {
    match expected {
        Expected::Version(0) => format!("{} is missing", quote(key)),
        Expected::Version(version) => format!("{} has version {version}", quote(key)),
        Expected::Value(value) => format!("{} has value {}", quote(key), quote(value)),
        Expected::Exists => format!("{} exists", quote(key)),
    }
}

fn operation(operation: &KvOperation) -> String {
    match operation {
        KvOperation::Put { key, value } => format!("put {} {}", quote(key), quote(value)),
        KvOperation::Get { key } => format!("get {}", quote(key)),
        KvOperation::Delete { key } => format!("delete {}", quote(key)),
    }
}

fn operation_reply(reply: &OperationReply) -> String {
    match reply {
        OperationReply::Put { version } => format!("written as version {version}"),
        OperationReply::Get { found: Some(found) } => stored(found),
        OperationReply::Get { found: None } | OperationReply::Delete { deleted: false } => "no such key".to_owned(),
        OperationReply::Delete { deleted: true } => "deleted".to_owned(),
    }
}

fn stored(Versioned { value, version }: &Versioned) -> String {
    format!("{} at version {version}", quote(value))
}
