//! Checks the requests and replies of a machine against its own description.

use std::cell::RefCell;
use std::rc::Rc;

use serde::de::IgnoredAny;
use serde_json::Value;

use super::keywords::{Direction, Schemas};
use crate::encoding::{Path, parse, to_json};
use crate::{Result, reject};

type Describe = fn() -> String;

/// Calls the handler unless the request breaks its schema, and makes the reply fit its own. `kind` is `calls` or
/// `queries`.
pub fn enforce(
    describe: Describe,
    kind: &str,
    request: &[u8],
    handler: impl FnOnce() -> Result<Vec<u8>>,
) -> Result<Vec<u8>> {
    let schemas = schemas(describe);
    let routes = &schemas.description[kind];
    let Some((name, body)) = (if routes.is_object() { open(request)? } else { None }) else { return handler() };
    let route = &routes[&name];
    if let Some(problem) = schemas.problem(&route["request"], &body, &Path::Named(&name), Direction::Request) {
        reject!("invalid request: {problem}");
    }
    drop(body);
    let reply = handler()?;
    Ok(if route["reply"].is_object() { fit(&schemas, &route["reply"], reply) } else { reply })
}

/// Reads the description once, which a build does before it saves the memory. A unit test can have several machines.
pub fn schemas(describe: Describe) -> Rc<Schemas> {
    thread_local!(static LAST: RefCell<Option<(Describe, Rc<Schemas>)>> = const { RefCell::new(None) });
    LAST.with_borrow_mut(|last| {
        last.take_if(|(known, _)| !std::ptr::fn_addr_eq(*known, describe));
        let read = || Rc::new(Schemas::new(serde_json::from_str(&describe()).unwrap_or_default()));
        Rc::clone(&last.get_or_insert_with(|| (describe, read())).1)
    })
}

/// Returns the name and the body of a request. The handler explains what is wrong with one that has neither.
fn open(request: &[u8]) -> Result<Option<(String, Value)>> {
    let json = request.strip_prefix("\u{feff}".as_bytes()).unwrap_or(request);
    Ok(match serde_json::from_slice(json) {
        Ok(Value::Object(envelope)) if envelope.len() == 1 => envelope.into_iter().next(),
        Ok(Value::String(name)) => Some((name, Value::Null)),
        // The handler could skip the part that no `Value` holds, such as 1e400, and would run without the checks.
        Err(error) if serde_json::from_slice::<IgnoredAny>(json).is_ok() => reject!("invalid request: {error}"),
        _ => None,
    })
}

fn fit(schemas: &Schemas, schema: &Value, reply: Vec<u8>) -> Vec<u8> {
    let decoded = if reply.is_empty() { Ok(Value::Null) } else { serde_json::from_slice(&reply) };
    let mut value = decoded.unwrap_or_else(|error| panic!("the reply does not fit its type: {error}"));
    let is_pruned = schemas.prune(&[schema], &mut value);
    if let Some(problem) = schemas.problem(schema, &value, &Path::Named("reply"), Direction::Reply) {
        panic!("the reply does not fit its type: {problem}");
    }
    if !is_pruned {
        return reply;
    }
    // A `Value` rounds an integer beyond 64 bits.
    assert!(parse::<Value>("reply", &reply).is_ok(), "the reply does not fit its type: it has undeclared fields");
    to_json(&value)
}
