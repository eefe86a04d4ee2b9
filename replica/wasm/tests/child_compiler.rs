//! Tests that need a process of their own. This program is also the compiler process, so it has no test harness.

#[path = "host/components.rs"]
mod components;

use std::fs;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use lockstep_machine::{Code, Context, Sandbox, StateMachine, Store};
use lockstep_types::{CodeId, CodeLimits, Command, FailureCode};
use lockstep_wasm::{Compiler, Module, Options, WasmMachine, run_compiler_if_requested};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Makes this program only print whether it can use the native code in a directory.
const STORED_IN: &str = "LOCKSTEP_TEST_STORED_IN";

fn main() {
    run_compiler_if_requested();
    let module = Module::from_file(&lockstep_guests::probe(1)).unwrap();
    if let Some(directory) = std::env::var_os(STORED_IN) {
        return print!("{}", is_stored(directory.as_ref(), &module));
    }
    child_and_thread_compile_equivalent_code(&module);
    the_child_reports_why_it_refuses_code(&module);
    the_child_checks_files(&module);
    the_child_passes_on_the_source_map();
    if cfg!(target_os = "linux") {
        a_child_that_needs_too_much_memory_is_stopped(&module);
        stored_code_is_used_only_unchanged_and_in_place(&module);
        stored_code_is_used_only_by_the_same_executable(&module);
        uploads_do_not_displace_the_stored_code_in_use(&module);
        programs_with_one_library_have_their_own_data();
        one_of_the_machines_with_a_shared_directory_compiles(&module);
        a_frozen_machine_does_not_keep_another_from_compiling(&module);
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

fn the_child_passes_on_the_source_map() {
    let (sender, stacks) = mpsc::channel();
    let options = Options::default().with_log(move |line| sender.send(line.stack.to_vec()).unwrap());
    let machine = WasmMachine::new(options.with_compiler(Compiler::ChildProcess));
    // The map has one frame, and one row that gives it to all of the first function.
    let map = r#"(@custom "lockstep:source-map" "\00\01\0aspin (a:1)\00\01\00\00\01\00\00")"#;
    let module = Module::from_file(&lockstep_guests::component(&format!(
        r#"(module {map} (memory (export "memory") 1)
            (func (export "apply") (export "query") (export "on-timer") (param i64 i64 i64 i64 i32 i32) (result i32)
                (loop (br 0)) (i32.const 0))
            (func (export "migrate") (param i64 i64 i64 i64) (result i32) (i32.const 0))
            (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 1024)))"#
    )))
    .unwrap();
    machine.load(&module.code(CodeLimits::default())).unwrap();
    let mut sandbox = Sandbox::new(Arc::new(machine));
    sandbox.deploy(module.id(), &module.packed(), CodeLimits::default()).unwrap();
    assert_eq!(sandbox.call("x"), Err(FailureCode::OutOfSteps.into()));
    assert_eq!(stacks.try_iter().collect::<Vec<_>>(), [["spin (a:1)"]]);
}

fn a_local_fault_is_never_a_result(module: &Module) {
    let machine = machine(Compiler::InProcess);
    machine.load(&module.code(CodeLimits::default())).unwrap();
    let mut sandbox = Sandbox::new(Arc::new(machine));
    sandbox.deploy(module.id(), &module.packed(), CodeLimits::default()).unwrap();

    // This takes the spare instance.
    let mut reader = sandbox.executor().reader().unwrap();
    reader.query(b"count").unwrap();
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

fn storing(directory: &Path, compiler: Compiler, module: &Module) -> Option<WasmMachine> {
    let machine = WasmMachine::new(Options::default().with_compiler(compiler).with_directory(directory));
    machine.load(&module.code(CodeLimits::default())).ok()?;
    let mut sandbox = Sandbox::new(Arc::new(machine.clone()));
    sandbox.deploy(module.id(), &module.packed(), CodeLimits::default()).unwrap();
    assert_eq!(sandbox.call("loop"), Err(FailureCode::OutOfSteps.into()));
    Some(machine)
}

/// Returns whether a machine whose compiler cannot run gets the code.
fn is_stored(directory: &Path, module: &Module) -> bool {
    storing(directory, Compiler::ChildProcessWithin(64 << 10), module).is_some()
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    directory.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn stored_code_is_used_only_unchanged_and_in_place(module: &Module) {
    let (folder, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    storing(folder.path(), Compiler::ChildProcess, module).unwrap();
    let file = files_in(folder.path()).remove(0);
    fs::copy(&file, copy.path().join(file.file_name().unwrap())).unwrap();
    assert!(is_stored(folder.path(), module) && !is_stored(copy.path(), module));

    let intact = fs::read(&file).unwrap();
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    for damaged in [&flipped[..], &intact[..intact.len() - 1], &[]] {
        fs::write(&file, damaged).unwrap();
        assert!(!is_stored(folder.path(), module), "{} bytes", damaged.len());
    }
    storing(folder.path(), Compiler::ChildProcess, module).unwrap();
    assert!(is_stored(folder.path(), module), "a compilation replaces the file");
    assert!(storing(&folder.path().join("missing"), Compiler::ChildProcess, module).is_some());
}

fn stored_code_is_used_only_by_the_same_executable(module: &Module) {
    let folder = tempfile::tempdir().unwrap();
    storing(folder.path(), Compiler::ChildProcess, module).unwrap();
    let program = folder.path().join("program");
    fs::copy(std::env::current_exe().unwrap(), &program).unwrap();
    let run = || std::process::Command::new(&program).env(STORED_IN, folder.path()).output().unwrap().stdout;
    assert_eq!(run(), b"true");
    let length = program.metadata().unwrap().len();
    fs::File::options().write(true).open(&program).unwrap().set_len(length + 1).unwrap();
    assert_eq!(run(), b"false");
}

fn uploads_do_not_displace_the_stored_code_in_use(module: &Module) {
    let folder = tempfile::tempdir().unwrap();
    let machine = storing(folder.path(), Compiler::ChildProcess, module).unwrap();
    let uploads = [2, 3].map(|version| Module::from_file(&lockstep_guests::probe(version)).unwrap());
    uploads.iter().for_each(|upload| machine.load(&upload.code(CodeLimits::default())).unwrap());
    assert_eq!(files_in(folder.path()).len(), 2);
    assert!(is_stored(folder.path(), module) && is_stored(folder.path(), &uploads[1]));
}

/// Returns a machine with a large module, whose query replies with `length` bytes because a small module says so.
fn with_library(length: u8, is_nested: bool) -> Module {
    let padding = "(func (param i32) (result i32) (i32.rotl (local.get 0) (i32.const 77)))".repeat(3000);
    let data = format!(
        r#"(core module $data (memory (export "m") {length}) (data (i32.const 8) "\{length:02x}"))
        (core instance $data (instantiate $data)) (core module $code (import "data" "m" (memory 1)) {padding}"#
    );
    let body = (components::component_body().replace("(core module $code", &data))
        .replace(r#"(memory (export "memory") 1)"#, r#"(export "memory" (memory 0))"#)
        .replace("(instantiate $code)", r#"(instantiate $code (with "data" (instance $data)))"#);
    Module::from_file(&components::assemble(&if is_nested { components::wrap(&body) } else { body })).unwrap()
}

fn programs_with_one_library_have_their_own_data() {
    let folder = tempfile::tempdir().unwrap();
    let reply_length = |machine: &WasmMachine, module: &Module| {
        let code = module.code(CodeLimits::default());
        machine.load(&code).unwrap();
        machine.instantiate(Some(&code)).unwrap().query(&Context::default(), b"", &Store::default()).unwrap().len()
    };
    let new = |compiler| WasmMachine::new(Options::default().with_compiler(compiler).with_directory(folder.path()));
    let (machine, modules) = (new(Compiler::ChildProcess), [with_library(3, false), with_library(5, true)]);
    assert_eq!([0, 1, 0].map(|index| reply_length(&machine, &modules[index])), [3, 5, 3]);
    // The second file also has the part that was not compiled for it.
    assert_eq!(reply_length(&new(Compiler::ChildProcessWithin(64 << 10)), &modules[1]), 5);
}

fn a_frozen_machine_does_not_keep_another_from_compiling(module: &Module) {
    let folder = tempfile::tempdir().unwrap();
    let frozen = fs::File::open(folder.path()).unwrap();
    frozen.lock().unwrap();
    let options = Options::default().with_compiler(Compiler::ChildProcess).with_shared_directory(folder.path());
    assert!(WasmMachine::new(options).load(&module.code(CodeLimits::default())).is_ok());
}

fn one_of_the_machines_with_a_shared_directory_compiles(module: &Module) {
    let folder = tempfile::tempdir().unwrap();
    let load = |compiler| {
        let machine = WasmMachine::new(Options::default().with_compiler(compiler).with_shared_directory(folder.path()));
        machine.load(&module.code(CodeLimits::default()))
    };
    std::thread::scope(|scope| {
        let first = scope.spawn(|| load(Compiler::ChildProcess));
        while fs::File::open(folder.path()).unwrap().try_lock().is_ok() && !first.is_finished() {
            std::thread::yield_now();
        }
        load(Compiler::ChildProcessWithin(64 << 10)).expect("it waits for the other's file");
    });
}
