//! Services that run a guest, and guests that are written in the tests.

use std::sync::{Arc, Mutex};
use std::thread;

use bytes::Bytes;
use lockstep_machine::Sandbox;
use lockstep_types::{CodeLimits, Failure, FailureCode};
use lockstep_wasm::{LogKind, Module, Options, STACK_BYTES, WasmMachine};

pub use crate::components::{assemble, component_body, wrap};

/// A sandbox with its own machine.
pub struct Service {
    pub machine: WasmMachine,
    pub sandbox: Sandbox,
    log: Arc<Mutex<Vec<(LogKind, String)>>>,
}

impl Service {
    pub fn empty() -> Service {
        let log = Arc::new(Mutex::new(Vec::new()));
        let lines = Arc::clone(&log);
        let machine = WasmMachine::new(Options::default().with_log(move |line| {
            let text = match line.kind {
                LogKind::Trap => format!("{}: {line} [{}]", line.handler, line.stack.join(" < ")),
                _ => line.to_string(),
            };
            lines.lock().unwrap().push((line.kind, text));
        }));
        Service { sandbox: Sandbox::new(Arc::new(machine.clone())), machine, log }
    }

    pub fn running(file: &[u8]) -> Service {
        let mut service = Service::empty();
        service.deploy(file, CodeLimits::default()).unwrap();
        service
    }

    pub fn probe() -> Service {
        Service::running(&lockstep_guests::probe(1))
    }

    pub fn deploy(&mut self, file: &[u8], limits: CodeLimits) -> Result<(), Failure> {
        let module = Module::from_file(file).unwrap();
        self.machine.load(&module.code(limits)).unwrap();
        self.sandbox.deploy(module.id(), &module.packed(), limits)
    }

    pub fn call(&mut self, request: &str) -> Result<String, Failure> {
        self.sandbox.call(request.to_owned()).map(text)
    }

    pub fn query(&self, request: &str) -> Result<String, Failure> {
        self.sandbox.query(request).map(text)
    }

    /// Returns the new lines. A trap has the form `HANDLER: CAUSE [FRAME < FRAME]`.
    pub fn take_log(&self) -> Vec<(LogKind, String)> {
        std::mem::take(&mut self.log.lock().unwrap())
    }
}

fn text(reply: Bytes) -> String {
    String::from_utf8_lossy(&reply).into_owned()
}

pub fn failed<T>(code: FailureCode) -> Result<T, Failure> {
    Err(code.into())
}

/// Runs a test on a thread with the stack that the host requires.
pub fn with_stack(test: impl FnOnce() + Send + 'static) {
    thread::Builder::new().stack_size(STACK_BYTES).spawn(test).unwrap().join().unwrap();
}

/// Returns a guest whose `apply` runs `body` and replies with nothing. `items` are added to its module, after the
/// imports `$put`, `$log` and `$emit`. They must export the function that `replaced` names, if any.
pub fn guest_with(items: &str, body: &str, replaced: &str) -> Vec<u8> {
    let defaults = [
        ("cabi_realloc", "(param i32 i32 i32 i32) (result i32) (i32.const 1024)"),
        ("query", "(param i64 i64 i64 i64 i32 i32) (result i32) (i32.const 0)"),
        ("on-timer", "(param i64 i64 i64 i64 i32 i32) (result i32) (i32.const 0)"),
        ("migrate", "(param i64 i64 i64 i64) (result i32) (i32.const 0)"),
    ];
    let defaults = defaults.iter().filter(|(name, _)| *name != replaced);
    let defaults: String = defaults.map(|(name, rest)| format!("(func (export \"{name}\") {rest})")).collect();
    lockstep_guests::component(&format!(
        r#"(module
            (import "lockstep:machine/host@0.1.0" "put" (func $put (param i32 i32 i32 i32)))
            (import "lockstep:machine/host@0.1.0" "log" (func $log (param i32 i32)))
            (import "lockstep:machine/host@0.1.0" "emit" (func $emit (param i32 i32 i32 i32)))
            {items} {defaults}
            (memory (export "memory") 1)
            (func (export "apply") (param i64 i64 i64 i64 i32 i32) (result i32) {body} (i32.const 0)))"#
    ))
}

pub fn guest(items: &str, body: &str) -> Vec<u8> {
    guest_with(items, body, "")
}
