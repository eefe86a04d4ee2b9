//! Components that are written in the tests.

const CONTEXT: &str = r#"
    (type $record (record (field "sequence" u64) (field "time-ms" u64) (field "seed" u64) (field "version" u64)))
    (import "context" (type $context (eq $record)))"#;

/// Returns the definitions of a component whose `apply` loops forever unless its request is empty.
pub fn component_body() -> String {
    let (options, error) = (r#"(memory $memory) (realloc $realloc)"#, "(error (list u8))");
    let lift = |name: &str, input: &str, reply: &str, core: &str| {
        format!(
            r#"(func (export "{name}") (param "context" $context) {input} (result (result {reply} {error}))
                (canon lift (core func $main "{core}") {options}))"#
        )
    };
    let input = r#"(param "input" (list u8))"#;
    let functions = [
        lift("apply", input, "(list u8)", "call"),
        lift("query", input, "(list u8)", "call"),
        lift("on-timer", input, "", "call"),
        lift("migrate", "", "", "migrate"),
    ];
    format!(
        r#"{CONTEXT}
        (core module $code
            (memory (export "memory") 1)
            (func (export "realloc") (param i32 i32 i32 i32) (result i32) (i32.const 1024))
            (func (export "call") (param i64 i64 i64 i64 i32 i32) (result i32)
                (loop (br_if 0 (local.get 5))) (i32.const 0))
            (func (export "migrate") (param i64 i64 i64 i64) (result i32) (i32.const 0)))
        (core instance $main (instantiate $code))
        (alias core export $main "memory" (core memory $memory))
        (alias core export $main "realloc" (core func $realloc))
        {}"#,
        functions.concat()
    )
}

/// Returns the definitions of a component that instantiates `$inner`, which has this body, and exports its functions.
pub fn wrap(body: &str) -> String {
    let exports =
        ["apply", "query", "on-timer", "migrate"].map(|name| format!(r#"(export "{name}" (func $it "{name}"))"#));
    format!(
        r#"{CONTEXT} (component $inner {body})
        (instance $it (instantiate $inner (with "context" (type $context)))) {}"#,
        exports.concat()
    )
}

pub fn assemble(body: &str) -> Vec<u8> {
    wat::parse_str(format!("(component {body})")).unwrap_or_else(|error| panic!("{error}"))
}
