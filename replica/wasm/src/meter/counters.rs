//! The core module that owns the counters, and the imports through which guest modules use it.

use lockstep_types::FailureCode;
use wasm_encoder::{
    BlockType, CodeSection, ConstExpr, EntityType, ExportKind, ExportSection, Function, FunctionSection, GlobalSection,
    GlobalType, ImportSection, InstructionSink, Module, NameSection, TypeSection, ValType,
};
use wasmtime::FrameInfo;

use crate::rules::{BULK_BYTES_PER_STEP, DEPTH_MAX, START_STEPS};

/// The name of the module, both in imports and in backtraces.
pub(super) const MODULE: &str = "lockstep:meter";
/// The export that sets the remaining steps and returns their previous value. The count is negative if overdrawn.
pub(crate) const SWAP_EXPORT: &str = "lockstep-swap-steps";

// The imported globals and functions have the same indices in this module and in each guest module.
/// The global with the remaining steps.
pub(super) const STEPS: u32 = 0;
/// The global with the remaining depth.
pub(super) const DEPTH: u32 = 1;
pub(super) const GLOBALS: [&str; 2] = ["steps", "depth"];

/// The function that traps because a counter is negative.
pub(super) const STOP: u32 = 0;
/// The function that charges for a number of bytes, and returns that number.
pub(super) const CHARGE_BYTES: u32 = 1;
/// The same for a number of table elements.
pub(super) const CHARGE_ELEMENTS: u32 = 2;
/// The names of these functions, with their positions in [`add_types`].
pub(super) const FUNCTIONS: [(&str, u32); 3] = [("stop", 0), ("charge-bytes", 1), ("charge-elements", 1)];

const TOO_DEEP: u32 = 3;
const SWAP: u32 = 4;

const COUNTER: GlobalType = GlobalType { val_type: ValType::I64, mutable: true, shared: false };

/// Returns the limit that was exceeded, if a trap happened in this frame.
///
/// A trapped instance cannot be asked for its counters, and `realloc` and post-return functions may not call the host.
/// The place of the trap therefore carries the reason. Guest modules lose their names, so they cannot imitate it.
pub(crate) fn exceeded_limit(frame: &FrameInfo) -> Option<FailureCode> {
    let code = if frame.func_index() == TOO_DEEP { FailureCode::StackOverflow } else { FailureCode::OutOfSteps };
    (frame.module().name() == Some(MODULE)).then_some(code)
}

/// Returns the index that a frame's function has in the user's file.
pub(crate) fn original_index(frame: &FrameInfo) -> u32 {
    frame.func_index().saturating_sub(FUNCTIONS.len() as u32)
}

/// Appends the types of the imported functions.
pub(super) fn add_types(types: &mut TypeSection) {
    types.ty().function([], []);
    types.ty().function([ValType::I32], [ValType::I32]);
}

/// Appends the imports of a guest module. `first_type` is the index at which [`add_types`] started.
pub(super) fn add_imports(imports: &mut ImportSection, first_type: u32) {
    for name in GLOBALS {
        imports.import(MODULE, name, COUNTER);
    }
    for (name, ty) in FUNCTIONS {
        imports.import(MODULE, name, EntityType::Function(first_type + ty));
    }
}

/// Emits a call of [`STOP`] if the 64-bit value on the stack is negative.
pub(super) fn stop_if_negative(code: &mut InstructionSink<'_>) {
    code.i64_const(0).i64_lt_s().if_(BlockType::Empty).call(STOP).unreachable().end();
}

/// Builds the module.
pub(super) fn module() -> Module {
    let mut types = TypeSection::new();
    add_types(&mut types);
    types.ty().function([ValType::I64], [ValType::I64]);

    let (mut globals, mut exports) = (GlobalSection::new(), ExportSection::new());
    for (name, initial) in GLOBALS.into_iter().zip([START_STEPS, DEPTH_MAX]) {
        exports.export(name, ExportKind::Global, globals.len());
        globals.global(COUNTER, &ConstExpr::i64_const(initial as i64));
    }
    let mut functions = FunctionSection::new();
    for (name, ty) in FUNCTIONS {
        exports.export(name, ExportKind::Func, functions.len());
        functions.function(ty);
    }
    functions.function(0).function(2);
    exports.export(SWAP_EXPORT, ExportKind::Func, SWAP);

    let mut names = NameSection::new();
    names.module(MODULE);
    let mut module = Module::new();
    module.section(&types).section(&functions).section(&globals).section(&exports).section(&code()).section(&names);
    module
}

fn code() -> CodeSection {
    let [mut stop, mut too_deep, mut swap] = [(); 3].map(|()| Function::new([]));
    stop.instructions().global_get(DEPTH).i64_const(0).i64_lt_s().if_(BlockType::Empty).call(TOO_DEEP).end();
    stop.instructions().unreachable().end();
    too_deep.instructions().unreachable().end();
    swap.instructions().global_get(STEPS).local_get(0).global_set(STEPS).end();

    let mut code = CodeSection::new();
    for function in [stop, charge(BULK_BYTES_PER_STEP), charge(1), too_deep, swap] {
        code.function(&function);
    }
    code
}

fn charge(units_per_step: u64) -> Function {
    let mut function = Function::new([]);
    let mut code = function.instructions();
    code.global_get(STEPS).local_get(0).i64_extend_i32_u().i64_const(units_per_step.ilog2().into()).i64_shr_u();
    code.i64_sub().i64_const(1).i64_sub().global_set(STEPS).global_get(STEPS);
    stop_if_negative(&mut code);
    code.local_get(0).end();
    function
}
