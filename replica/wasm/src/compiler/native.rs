//! Turns metered code into a [`Program`] with Wasmtime. Without the feature `runtime`, `no_runtime.rs` replaces it.

use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};

use lockstep_machine::Instance;
use lockstep_types::CodeLimits;
use rayon::ThreadPoolBuilder;
use wasmtime::component::Component;
use wasmtime::{Config, Engine, Module, WasmBacktraceDetails};

use super::output::{Output, PartId};
use super::{COMPILER_STACK_BYTES, split};
use crate::error::printable;
use crate::instance::WasmInstance;
use crate::log::Log;
use crate::meter::Metered;
use crate::meter::setup::Setup;
pub(crate) use crate::program::Program;
use crate::source_map::SourceMap;
use crate::stack::EXAMINED_FRAMES_MAX;
use crate::{memory, rules};

/// Returns native code for a process of this executable that has the `known` parts.
pub(super) fn precompile(metered: Metered, known: &[PartId], threads: usize) -> Result<Output<Vec<u8>>, String> {
    let Metered { component, setup } = metered;
    let maps_addresses = maps_addresses(&setup);
    let engine = engine(maps_addresses)?;
    // A component that cannot be split is compiled whole.
    let (rest, modules) = split::split(&component).unwrap_or_else(|| (component.clone(), Vec::new()));
    // The two engines compile the same module differently, so a part's id covers the choice of the engine.
    let engine_tag = [u8::from(maps_addresses)];
    let parts: Vec<PartId> =
        modules.iter().map(|module| blake3::Hasher::new().update(&engine_tag).update(module).finalize()).collect();

    let compile = || -> wasmtime::Result<_> {
        let mut compiled = Vec::new();
        for (id, module) in parts.iter().zip(modules) {
            if !known.contains(id) {
                compiled.push((*id, engine.precompile_module(module)?));
            }
        }
        let component = engine.precompile_component(&rest)?;
        Ok((compiled, component))
    };
    // Wasmtime compiles on the pool that it is called from.
    let pool = ThreadPoolBuilder::new().num_threads(threads).stack_size(COMPILER_STACK_BYTES).build();
    let pool = pool.map_err(|error| format!("cannot start a thread: {error}"))?;
    let (compiled, component) = pool.install(compile).map_err(describe)?;
    Ok(Output { setup, component, parts, compiled })
}

/// Loads what [`precompile`] and [`serialize`] have returned in this executable, and must get no other bytes.
///
/// Those come from this process, or through a private pipe from a child that runs this same executable, and that exited
/// successfully after it wrote them. If they were stored in between, `Files::read` has verified that they are unchanged
/// and from this executable.
#[allow(unsafe_code)]
pub(super) fn load(output: Output<impl AsRef<[u8]>>, known: &[Arc<Program>]) -> Result<Program, String> {
    let engine = engine(maps_addresses(&output.setup))?;
    let load_part = |id: &PartId| {
        let mut known_parts = known.iter().flat_map(|program| &program.parts);
        if let Some(shared) = known_parts.find(|(known_id, _)| known_id == id) {
            return Ok(shared.clone());
        }
        let (_, native) = output.compiled.iter().find(|(compiled, _)| compiled == id).ok_or("a part is missing")?;
        // SAFETY: The bytes are Wasmtime's own, as described above.
        let module = unsafe { Module::deserialize(engine, native) }.map_err(describe)?;
        Ok((*id, module))
    };
    let parts = output.parts.iter().map(load_part).collect::<Result<_, String>>()?;
    // SAFETY: The same holds for these.
    let component = unsafe { Component::deserialize(engine, &output.component) }.map_err(describe)?;
    Program::link(&component, parts, output.setup).map_err(describe)
}

/// Returns a copy of a part's native code, unless that exceeds `bytes_max`.
pub(super) fn serialize(part: &Module, bytes_max: u64) -> Result<Vec<u8>, String> {
    let image = part.image_range();
    if (image.end.addr() - image.start.addr()) as u64 > bytes_max {
        return Err("too little memory is free".into());
    }
    part.serialize().map_err(describe)
}

pub(crate) fn instantiate(program: Arc<Program>, limits: CodeLimits, log: Arc<Log>) -> Box<dyn Instance> {
    Box::new(WasmInstance::new(program, limits, log))
}

fn describe(error: wasmtime::Error) -> String {
    printable(&format!("{error:#}"))
}

/// Each of the two engines is created at its first use.
fn engine(maps_addresses: bool) -> Result<&'static Engine, String> {
    static ENGINES: [OnceLock<Result<Engine, String>>; 2] = [const { OnceLock::new() }; 2];
    let slot = if maps_addresses { &ENGINES[1] } else { &ENGINES[0] };
    slot.get_or_init(|| new_engine(maps_addresses)).as_ref().map_err(String::clone)
}

/// Returns whether the source map needs the table from native addresses to instructions. That table grows with the code,
/// and the largest components, which are interpreters, have no use for it.
fn maps_addresses(setup: &Setup) -> bool {
    SourceMap::decode(&setup.source_map).is_some_and(|map| map.go.is_none())
}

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
        .native_unwind_info(false);
    memory::configure(&mut config);
    Engine::new(&config).map_err(describe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_part_is_not_compiled_again() {
        let metered = |data: &str| {
            let call = "(param i64 i64 i64 i64 i32 i32) (result i32) (i32.const 0)";
            let module = format!(
                r#"(module (memory (export "memory") 1) (data (i32.const 99) "{data}") (func {})
                (func (export "apply") (export "query") (export "on-timer") {call})
                (func (export "migrate") (param i64 i64 i64 i64) (result i32) (i32.const 0))
                (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 1024)))"#,
                "nop ".repeat(70_000)
            );
            crate::meter::instrument(&lockstep_guests::component(&module)).unwrap()
        };
        let first = precompile(metered("one"), &[], 2).unwrap();
        let second = precompile(metered("another"), &first.parts, 2).unwrap();
        assert_eq!((first.compiled.len(), second.compiled.len(), second.parts), (1, 0, first.parts));
    }
}
