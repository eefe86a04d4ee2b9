//! Creates the state machine that a service's genesis names.

use std::sync::Arc;

use lockstep_engine::StartError;
use lockstep_machine::{MachineKind, StateMachine, by_name};
use lockstep_wasm::{Compiler, Options, WasmMachine};

/// Returns the machine for the engine. If it runs uploaded code, also returns a handle for compiling that code.
pub(crate) fn create(name: &str) -> Result<(Arc<dyn StateMachine>, Option<WasmMachine>), StartError> {
    Ok(match name.parse()? {
        MachineKind::KeyValue | MachineKind::KeyValueWithFaults => (by_name(name)?, None),
        MachineKind::Etcd => (Arc::new(lockstep_etcd::Etcd), None),
        MachineKind::Wasm => {
            // Code that exhausts the compiler's memory must end the compiler, and not this replica.
            let machine = WasmMachine::new(Options::default().with_compiler(Compiler::ChildProcess));
            (Arc::new(machine.clone()), Some(machine))
        }
    })
}
