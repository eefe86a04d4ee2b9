//! Creates the state machine that a service's genesis names.

use std::sync::Arc;

use lockstep_engine::StartError;
use lockstep_machine::{StateMachine, by_name};
use lockstep_types::Genesis;
use lockstep_wasm::{Compiler, Options, WasmMachine};

/// Returns the machine for the engine. If it runs uploaded code, also returns a handle for compiling that code.
pub(crate) fn create(genesis: &Genesis) -> Result<(Arc<dyn StateMachine>, Option<WasmMachine>), StartError> {
    if genesis.machine == Genesis::ETCD {
        return Ok((Arc::new(lockstep_etcd::Etcd), None));
    }
    if genesis.machine != Genesis::WASM {
        return Ok((by_name(&genesis.machine)?, None));
    }
    // Code that exhausts the compiler's memory must end the compiler, and not this replica.
    let machine = WasmMachine::new(Options::default().with_compiler(Compiler::ChildProcess));
    Ok((Arc::new(machine.clone()), Some(machine)))
}
