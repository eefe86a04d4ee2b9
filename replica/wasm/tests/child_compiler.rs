//! Tests that need a process of their own. This program is also the compiler process, so it has no test harness.

use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;

use lockstep_machine::{Code, Sandbox};
use lockstep_types::{CodeId, CodeLimits, Command, FailureCode};
use lockstep_wasm::{Compiler, Module, Options, WasmMachine, run_compiler_if_requested};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

fn main() {
    run_compiler_if_requested();
    let module = Module::from_file(&lockstep_guests::probe(1)).unwrap();
    child_and_thread_compile_equivalent_code(&module);
    the_child_reports_why_it_refuses_code(&module);
    the_child_checks_files(&module);
    if cfg!(target_os = "linux") {
        a_child_that_needs_too_much_memory_is_stopped(&module);
        a_local_fault_is_never_a_result(&module);
    }
}

fn machine(compiler: Compiler) -> WasmMachine {
    WasmMachine::new(Options::default().with_compiler(compiler))
}

fn child_and_thread_compile_equivalent_code(module: &Module) {
    let [child, thread] = [Compiler::ChildProcess, Compiler::InProcess].map(|compiler| {
        let machine = machine(compiler);
        machine.load(&module.code(CodeLimits::default())).unwrap();
        let mut sandbox = Sandbox::new(Arc::new(machine));
        sandbox.deploy(module.id(), &module.packed(), CodeLimits::default()).unwrap();
        assert_eq!(sandbox.call("loop"), Err(FailureCode::OutOfSteps.into()));
        let steps = sandbox.block(&[Command::Plain { body: "increment".into() }]).steps;
        (steps, sandbox.executor().digest())
    });
    assert_eq!(child, thread);
}

fn the_child_reports_why_it_refuses_code(module: &Module) {
    let forged = Code { id: CodeId([0; 32]), ..module.code(CodeLimits::default()) };
    let error = machine(Compiler::ChildProcess).load(&forged).unwrap_err();
    assert_eq!(Err(error), machine(Compiler::InProcess).load(&forged));
}

fn a_child_that_needs_too_much_memory_is_stopped(module: &Module) {
    let error = machine(Compiler::ChildProcessWithin(64 << 10)).load(&module.code(CodeLimits::default())).unwrap_err();
    assert!(error.0.contains("the compiler ran out of memory; raise the replica's memory limit"), "{error}");
}

fn the_child_checks_files(module: &Module) {
    assert_eq!(Compiler::ChildProcess.check(&lockstep_guests::probe(1)).as_ref(), Ok(module));
    for file in [Vec::new(), lockstep_guests::forbidden_import()] {
        assert_eq!(Compiler::ChildProcess.check(&file), Err(Module::from_file(&file).unwrap_err().to_string()));
    }
}

fn a_local_fault_is_never_a_result(module: &Module) {
    let machine = machine(Compiler::InProcess);
    machine.load(&module.code(CodeLimits::default())).unwrap();
    let mut sandbox = Sandbox::new(Arc::new(machine));
    sandbox.deploy(module.id(), &module.packed(), CodeLimits::default()).unwrap();

    // A guest's memory reserves more than 4 GiB of address space.
    let original = getrlimit(Resource::As);
    setrlimit(Resource::As, Rlimit { current: Some(4 << 30), ..original }).unwrap();
    let query = sandbox.query("count");
    panic::set_hook(Box::new(|_| {}));
    let request = panic::catch_unwind(AssertUnwindSafe(|| sandbox.call("increment")));
    drop(panic::take_hook());
    setrlimit(Resource::As, original).unwrap();

    assert_eq!(query, Err(FailureCode::Busy.into()));
    let message = request.unwrap_err().downcast::<String>().unwrap();
    assert!(message.starts_with("this replica cannot run the state machine"), "{message}");
}
