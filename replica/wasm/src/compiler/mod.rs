//! Compiles code from the log to native code.

mod child;
mod memory;
mod parent;

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use lockstep_machine::Code;
use lockstep_types::CodeId;
use lockstep_types::limits::CODE_BYTES_MAX;
use wasmtime::component::Component;
use wasmtime::{Config, Engine, WasmBacktraceDetails};

pub use self::child::run_compiler_if_requested;
pub use self::memory::memory_limit;
use crate::error::printable;
use crate::instance::Program;
use crate::meter::{self, Metered};
use crate::module::{self, Module};
use crate::rules;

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

    pub(crate) fn compile(self, code: &Code) -> Result<Program, String> {
        let (component, instantiation_steps) = match self {
            Compiler::InProcess => {
                let metered = instrument(code.id, &code.chunks.concat())?;
                (Component::from_binary(engine()?, &metered.component).map_err(describe)?, metered.instantiation_steps)
            }
            Compiler::ChildProcess => parent::compile(code, u64::MAX)?,
            Compiler::ChildProcessWithin(memory_bytes) => parent::compile(code, memory_bytes)?,
        };
        Program::link(&component, instantiation_steps).map_err(describe)
    }
}

fn instrument(id: CodeId, packed: &[u8]) -> Result<Metered, String> {
    let component = module::unpack_verified(id, packed);
    component.and_then(|component| meter::instrument(&component)).map_err(|error| error.to_string())
}

fn describe(error: wasmtime::Error) -> String {
    printable(&format!("{error:#}"))
}

/// Returns the engine of this process, which is created at the first call.
///
/// Instances are allocated on demand. A pool would save microseconds per block, but could run out.
fn engine() -> Result<&'static Engine, String> {
    static ENGINE: LazyLock<Result<Engine, String>> = LazyLock::new(|| {
        let mut config = Config::new();
        config
            .cranelift_nan_canonicalization(true)
            .max_wasm_stack(rules::GUEST_STACK_BYTES)
            // No call is asynchronous, but Wasmtime requires this size to be the larger one.
            .async_stack_size(crate::STACK_BYTES)
            // The innermost frame identifies the limit that a guest exceeded.
            .wasm_backtrace_max_frames(NonZeroUsize::new(16))
            .wasm_backtrace_details(WasmBacktraceDetails::Disable)
            .generate_address_map(false)
            .native_unwind_info(false)
            // A pre-initialised heap is sparse. Without an image of it, every block would copy its data.
            .memory_guaranteed_dense_image_size(CODE_BYTES_MAX as u64);
        Engine::new(&config).map_err(describe)
    });
    ENGINE.as_ref().map_err(String::clone)
}
