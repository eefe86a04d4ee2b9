//! Turns metered code into a [`Program`] with Wasmtime. Without the feature `runtime`, `no_runtime.rs` replaces it.

use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};

use lockstep_machine::Instance;
use lockstep_types::CodeLimits;
use lockstep_types::limits::CODE_BYTES_MAX;
use wasmtime::component::Component;
use wasmtime::{Config, Engine, WasmBacktraceDetails};

use crate::error::printable;
pub(crate) use crate::instance::Program;
use crate::instance::WasmInstance;
use crate::log::Log;
use crate::meter::Metered;
use crate::rules;
use crate::source_map::SourceMap;
use crate::stack::EXAMINED_FRAMES_MAX;

pub(super) fn compile(Metered { component, instantiation_steps, source_map }: Metered) -> Result<Program, String> {
    let component = Component::from_binary(engine(&source_map)?, &component).map_err(describe)?;
    Program::link(&component, instantiation_steps, source_map).map_err(describe)
}

/// Returns native code for another process of this executable.
pub(super) fn precompile(metered: &Metered) -> Result<Vec<u8>, String> {
    engine(&metered.source_map)?.precompile_component(&metered.component).map_err(describe)
}

/// Loads what [`precompile`] has returned in the compiler process, and must get no other bytes.
pub(super) fn load(native: &[u8], instantiation_steps: u64, source_map: &[u8]) -> Result<Program, String> {
    // SAFETY: The bytes must be the unmodified output of `Engine::precompile_component`. They came through a private
    // pipe from a child that runs this same executable, and that exited successfully after it wrote them. If they
    // were stored in between, `Files::read` has verified that they are unchanged and from this executable.
    #[allow(unsafe_code)]
    let component = unsafe { Component::deserialize(engine(source_map)?, native) };
    Program::link(&component.map_err(describe)?, instantiation_steps, source_map.to_vec()).map_err(describe)
}

pub(crate) fn instantiate(program: Arc<Program>, limits: CodeLimits, log: Arc<Log>) -> Box<dyn Instance> {
    Box::new(WasmInstance::new(program, limits, log))
}

fn describe(error: wasmtime::Error) -> String {
    printable(&format!("{error:#}"))
}

/// Returns the engine for code with this source map. Each of the two engines is created at its first use.
///
/// Only a map with offsets needs the table from native addresses to instructions. That table grows with the code, and
/// the largest components, which are interpreters, have no use for it.
fn engine(source_map: &[u8]) -> Result<&'static Engine, String> {
    static ENGINES: [OnceLock<Result<Engine, String>>; 2] = [const { OnceLock::new() }; 2];
    let maps_addresses = SourceMap::decode(source_map).is_some_and(|map| map.go.is_none());
    ENGINES[usize::from(maps_addresses)].get_or_init(|| new_engine(maps_addresses)).as_ref().map_err(String::clone)
}

/// Instances are allocated on demand. A pool would save microseconds per block, but could run out.
fn new_engine(maps_addresses: bool) -> Result<Engine, String> {
    let mut config = Config::new();
    config
        .cranelift_nan_canonicalization(true)
        .max_wasm_stack(rules::GUEST_STACK_BYTES)
        // No call is asynchronous, but Wasmtime requires this size to be the larger one.
        .async_stack_size(crate::STACK_BYTES)
        // The innermost frame identifies the limit that a guest exceeded.
        .wasm_backtrace_max_frames(NonZeroUsize::new(EXAMINED_FRAMES_MAX))
        .wasm_backtrace_details(WasmBacktraceDetails::Disable)
        // A core dump copies nothing. It is the only way to the core instances and memories of a component.
        .coredump_on_trap(true)
        .generate_address_map(maps_addresses)
        .native_unwind_info(false)
        // A pre-initialised heap is sparse. Without an image of it, every block would copy its data.
        .memory_guaranteed_dense_image_size(CODE_BYTES_MAX as u64);
    Engine::new(&config).map_err(describe)
}
