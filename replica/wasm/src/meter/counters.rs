//! The core module that owns the counters, and the imports through which guest modules use it.

use wasm_encoder::{
    BlockType, CodeSection, ConstExpr, EntityType, ExportKind, ExportSection, Function, FunctionSection, GlobalSection,
    GlobalType, ImportSection, InstructionSink, Module, NameSection, TypeSection, ValType,
};

use crate::rules::{BULK_BYTES_PER_STEP, DEPTH_MAX, START_STEPS};

/// The name of the module, both in imports and in backtraces.
pub(super) const MODULE: &str = "lockstep:meter";
/// The name in backtraces of the guest module that has the source map.
pub(super) const MAPPED_MODULE: &str = "lockstep:mapped";
/// The export that sets the remaining steps and returns their previous value. The count is negative if overdrawn.
pub(crate) const SWAP_EXPORT: &str = "lockstep-swap-steps";

// The imported globals and functions have the same indices in this module and in each guest module.
/// The global with the remaining steps.
pub(super) const STEPS: u32 = 0;
/// The global with the remaining depth.
pub(super) const DEPTH: u32 = 1;
/// The global with the next page that `memory.grow` hands out in place of a new one. It is 0 until a restart.
pub(super) const SPARE_PAGE: u32 = 2;
pub(super) const GLOBALS: [&str; 3] = ["steps", "depth", "spare-page"];

/// The function that traps because a counter is negative.
pub(super) const STOP: u32 = 0;
/// The function that charges for a number of bytes, and returns that number.
pub(super) const CHARGE_BYTES: u32 = 1;
/// The same for a number of table elements.
pub(super) const CHARGE_ELEMENTS: u32 = 2;
/// The function that stands in for `memory.grow` after a `trapped::restart`.
const TAKE_SPARE_PAGES: u32 = 3;
/// The names of these functions, with their positions in [`add_types`].
pub(super) const FUNCTIONS: [(&str, u32); 4] =
    [("stop", 0), ("charge-bytes", 1), ("charge-elements", 1), ("take-spare-pages", 1)];

/// The function in which [`STOP`] traps if the depth is exceeded. The host recognises its frame.
pub(super) const TOO_DEEP: u32 = 4;
/// The function behind [`SWAP_EXPORT`].
const SWAP: u32 = 5;

/// Marks a value of [`STEPS`] as a position. No budget is this large, and a failed call needs no count.
pub(super) const POSITION_MARK: i64 = 1 << 40;

const COUNTER: GlobalType = GlobalType { val_type: ValType::I64, mutable: true, shared: false };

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

/// Emits a call of [`STOP`] if the 64-bit value on the stack is negative. The code can first note the position that
/// the function has in its first parameter.
pub(super) fn stop_if_negative(code: &mut InstructionSink<'_>, notes_position: bool) {
    code.i64_const(0).i64_lt_s().if_(BlockType::Empty);
    if notes_position {
        code.local_get(0).i64_extend_i32_u().i64_const(POSITION_MARK).i64_or().global_set(STEPS);
    }
    code.call(STOP).unreachable().end();
}

/// Emits the replacement of `memory.grow`. `first_type` is the index at which [`add_types`] started.
pub(super) fn grow_memory(code: &mut InstructionSink<'_>, memory: u32, first_type: u32) {
    let ty = BlockType::FunctionType(first_type + FUNCTIONS[TAKE_SPARE_PAGES as usize].1);
    code.global_get(SPARE_PAGE).i64_eqz().if_(ty).memory_grow(memory).else_().call(TAKE_SPARE_PAGES).end();
}

/// Builds the module.
pub(super) fn module() -> Module {
    let mut types = TypeSection::new();
    add_types(&mut types);
    types.ty().function([ValType::I64], [ValType::I64]);

    let mut globals = GlobalSection::new();
    let mut exports = ExportSection::new();
    for (name, initial) in GLOBALS.into_iter().zip([START_STEPS, DEPTH_MAX, 0]) {
        exports.export(name, ExportKind::Global, globals.len());
        globals.global(COUNTER, &ConstExpr::i64_const(initial as i64));
    }
    let mut functions = FunctionSection::new();
    for (name, ty) in FUNCTIONS {
        exports.export(name, ExportKind::Func, functions.len());
        functions.function(ty);
    }
    // The types of `TOO_DEEP` and `SWAP`, which guest modules do not import.
    functions.function(0).function(2);
    exports.export(SWAP_EXPORT, ExportKind::Func, SWAP);

    let mut names = NameSection::new();
    names.module(MODULE);
    let mut module = Module::new();
    module.section(&types).section(&functions).section(&globals).section(&exports).section(&code()).section(&names);
    module
}

/// Returns the bodies of the module's functions, in the order of their indices.
fn code() -> CodeSection {
    // if depth < 0 { too_deep() }; trap
    let mut stop = Function::new([]);
    stop.instructions().global_get(DEPTH).i64_const(0).i64_lt_s().if_(BlockType::Empty).call(TOO_DEEP).end();
    stop.instructions().unreachable().end();

    let mut too_deep = Function::new([]);
    too_deep.instructions().unreachable().end();

    // result = steps; steps = argument
    let mut swap = Function::new([]);
    swap.instructions().global_get(STEPS).local_get(0).global_set(STEPS).end();

    // result = spare_page; spare_page += argument
    let mut take = Function::new([]);
    take.instructions().global_get(SPARE_PAGE).i32_wrap_i64();
    take.instructions().global_get(SPARE_PAGE).local_get(0).i64_extend_i32_u().i64_add().global_set(SPARE_PAGE).end();

    let mut code = CodeSection::new();
    for function in [stop, charge(BULK_BYTES_PER_STEP), charge(1), take, too_deep, swap] {
        code.function(&function);
    }
    code
}

/// Returns a function that subtracts `units / units_per_step + 1` steps and checks the counter. It returns its argument
/// `units`, which thus stays on the stack for the bulk instruction. `units_per_step` must be a power of two.
fn charge(units_per_step: u64) -> Function {
    let mut function = Function::new([]);
    let mut code = function.instructions();
    code.global_get(STEPS).local_get(0).i64_extend_i32_u().i64_const(units_per_step.ilog2().into()).i64_shr_u();
    code.i64_sub().i64_const(1).i64_sub().global_set(STEPS).global_get(STEPS);
    stop_if_negative(&mut code, false);
    code.local_get(0).end();
    function
}
