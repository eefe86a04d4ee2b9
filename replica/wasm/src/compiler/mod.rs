//! Compiles code from the log to native code.

mod child;
mod files;
mod memory;
mod parent;

use std::num::NonZeroUsize;
use std::sync::OnceLock;

use lockstep_machine::Code;
use lockstep_types::CodeId;
use lockstep_types::limits::CODE_BYTES_MAX;
use wasmtime::component::Component;
use wasmtime::{Config, Engine, WasmBacktraceDetails};

pub use self::child::run_compiler_if_requested;
pub(crate) use self::files::Files;
pub use self::memory::memory_limit;
use crate::error::printable;
use crate::instance::Program;
use crate::meter::{self, Metered};
use crate::module::{self, Module};
use crate::rules;
use crate::stack::{EXAMINED_FRAMES_MAX, SourceMap};

/// The place where code is compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compiler {
    /// A thread of this process, with no limits. This suits tools and tests.
    InProcess,
    /// A child process with limits on its time and memory, so that no code can take a replica down. The child runs this
    /// executable, whose `main` must start with [`run_compiler_if_requested`].
    ChildProcess,
    /// The same, with at most this many bytes of memory even if more is free.
    ChildProcessWithin(u64),
}

impl Compiler {
    /// Does what [`Module::from_file`] does, in this place. A replica checks uploads this way, because the check takes
    /// several times the memory of the uncompressed file.
    ///
    /// # Errors
    /// The message of a [`CodeError`](crate::CodeError), or the reason why the child process failed.
    pub fn check(self, file: &[u8]) -> Result<Module, String> {
        match self {
            Compiler::InProcess => Module::from_file(file).map_err(|error| error.to_string()),
            Compiler::ChildProcess => parent::check(file, u64::MAX),
            Compiler::ChildProcessWithin(memory_bytes) => parent::check(file, memory_bytes),
        }
    }

    pub(crate) fn compile(self, code: &Code, files: Option<Files<'_>>) -> Result<Program, String> {
        let (component, instantiation_steps, source_map) = match self {
            Compiler::InProcess => {
                let Metered { component, instantiation_steps, source_map } =
                    instrument(code.id, &code.chunks.concat())?;
                let component = Component::from_binary(engine(&source_map)?, &component).map_err(describe)?;
                (component, instantiation_steps, source_map)
            }
            Compiler::ChildProcess => parent::compile(code, u64::MAX, files)?,
            Compiler::ChildProcessWithin(memory_bytes) => parent::compile(code, memory_bytes, files)?,
        };
        Program::link(&component, instantiation_steps, source_map).map_err(describe)
    }
}

fn instrument(id: CodeId, packed: &[u8]) -> Result<Metered, String> {
    let component = module::unpack_verified(id, packed);
    component.and_then(|component| meter::instrument(&component)).map_err(|error| error.to_string())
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
