//! Creates the state machine that a service's genesis names.

use std::sync::Arc;

use lockstep_engine::StartError;
use lockstep_machine::{MachineKind, StateMachine, by_name};
use lockstep_types::{FaultModel, Genesis};
use lockstep_wasm::{Compiler, Options, WasmMachine};

use super::measured::Measured;
use crate::args::Args;
use crate::metrics::Metrics;

/// Returns the machine for the engine. If it runs uploaded code, also returns a handle for compiling that code.
pub(crate) fn create(
    genesis: &Genesis,
    args: &Args,
    metrics: &Arc<Metrics>,
) -> Result<(Arc<dyn StateMachine>, Option<WasmMachine>), StartError> {
    let name = &genesis.machine;
    Ok(match name.parse()? {
        MachineKind::KeyValue | MachineKind::KeyValueWithFaults => (by_name(name)?, None),
        MachineKind::Etcd => (Arc::new(lockstep_etcd::Etcd), None),
        MachineKind::Wasm => {
            // Code that exhausts the compiler's memory must end the compiler, and not this replica.
            let options = Options::default().with_compiler(Compiler::ChildProcess);
            let options = match &args.shared_code_dir {
                Some(directory) => options.with_shared_directory(directory),
                None => options.with_directory(&args.data_dir),
            };
            let machine = WasmMachine::new(options);
            let orders_queries = genesis.fault_model == FaultModel::Byzantine;
            let measured = Measured { machine: machine.clone(), metrics: Arc::clone(metrics), orders_queries };
            (Arc::new(measured), Some(machine))
        }
    })
}
