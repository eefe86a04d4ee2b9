//! Compilation in the background.

use std::thread;

use bytes::Bytes;
use lockstep_machine::{Code, StateMachine, Unavailable};
use lockstep_types::{CodeId, CodeLimits};
use lockstep_wasm::{Module, Options, Preparation, WasmMachine};

fn probe(variant: u32) -> Code {
    Module::from_file(&lockstep_guests::probe(variant)).unwrap().code(CodeLimits::default())
}

fn settle(machine: &WasmMachine, code: &Code) -> Preparation {
    loop {
        match machine.prepare(code) {
            Preparation::Compiling => thread::yield_now(),
            settled => return settled,
        }
    }
}

#[test]
fn asking_for_an_instance_starts_the_compilation() {
    let (machine, mut code) = (WasmMachine::new(Options::default()), probe(1));
    code.chunks = code.chunks[0].chunks(100).map(Bytes::copy_from_slice).collect();
    assert_eq!(
        machine.instantiate(Some(&code)).err(),
        Some(Unavailable(format!("loading or compiling the code {}", code.id)))
    );
    assert_eq!(settle(&machine, &probe(2)), Preparation::Ready);
    assert!(machine.instantiate(Some(&code)).is_ok());
}

#[test]
fn code_with_another_hash_is_never_run() {
    let machine = WasmMachine::new(Options::default());
    let (real, forged) = (probe(1), Code { id: CodeId([0; 32]), ..probe(1) });
    let reason = format!("the code has the SHA-256 {}, not {}", real.id, forged.id);
    assert_eq!(settle(&machine, &forged), Preparation::Failed(reason.clone()));
    let expected = Unavailable(format!("cannot compile the code {}: {reason}", forged.id));
    assert_eq!(machine.instantiate(Some(&forged)).err(), Some(expected));
}

#[test]
fn loading_does_not_wait_for_a_retry() {
    let (machine, code) = (WasmMachine::new(Options::default()), probe(1));
    assert!(machine.load(&Code { chunks: Vec::new(), ..code.clone() }).is_err());
    assert_eq!(machine.load(&code), Ok(()));
    assert_eq!(machine.prepare(&code), Preparation::Ready);
}
