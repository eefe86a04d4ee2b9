//! Services that run a guest, and guests that are written in the tests.

use std::sync::{Arc, Mutex};
use std::thread;

use bytes::Bytes;
use lockstep_machine::Sandbox;
use lockstep_types::{CodeLimits, Failure, FailureCode};
use lockstep_wasm::{LogKind, Module, Options, STACK_BYTES, WasmMachine};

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
        let options =
            Options::default().with_log(move |line| lines.lock().unwrap().push((line.kind, line.to_string())));
        let machine = WasmMachine::new(options);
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
