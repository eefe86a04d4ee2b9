//! Compiles code that a build runs only once, so that the time of the compilation matters more than the code's speed.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use wasmtime::{Config, Engine, OptLevel, RegallocAlgorithm, Result, StoreLimits, StoreLimitsBuilder, Strategy, Trap};

/// The highest memory limit that a service can have.
const MEMORY_BYTES_MAX: usize = 1 << 30;
/// The stack that the code may use. Its frames are several times as large as those on a replica.
const GUEST_STACK_BYTES: usize = 16 << 20;
/// The stack of a thread that runs the code.
const STACK_BYTES: usize = GUEST_STACK_BYTES + (2 << 20);

/// Calls `compile` with an engine that counts fuel. Winch compiles much faster than Cranelift, but lacks some
/// instructions and processors.
pub(super) fn compile<T>(compile: impl Fn(&Engine) -> Result<T>) -> Result<T> {
    let mut config = Config::new();
    // No call is asynchronous, but Wasmtime requires that size to be the larger one.
    config.consume_fuel(true).max_wasm_stack(GUEST_STACK_BYTES).async_stack_size(STACK_BYTES);
    config.generate_address_map(false);
    let baseline = Engine::new(config.clone().strategy(Strategy::Winch)).and_then(|engine| compile(&engine));
    baseline.or_else(|_| {
        config.cranelift_opt_level(OptLevel::None).cranelift_regalloc_algorithm(RegallocAlgorithm::SinglePass);
        compile(&Engine::new(&config)?)
    })
}

pub(super) fn limits() -> StoreLimits {
    StoreLimitsBuilder::new().memory_size(MEMORY_BYTES_MAX).trap_on_grow_failure(true).build()
}

/// Says why code with this much fuel has failed.
pub(super) fn cause(error: &wasmtime::Error, fuel: u64) -> String {
    match error.downcast_ref() {
        Some(Trap::OutOfFuel) => format!("it does not end within {fuel} instructions"),
        _ => error.root_cause().to_string(),
    }
}

/// Runs `work` on a thread whose stack is large enough for the compiled code.
pub(super) fn with_stack<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the result of one of Wizer's functions, whose arguments here never wait.
pub(super) fn finish<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("the state of an instance is ready at once"),
    }
}
