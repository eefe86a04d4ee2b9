//! The core module that gives the guest's mutable globals their initial values again.
//!
//! Wasmtime hides the core instances of a component from the host. Each guest module therefore exports its mutable
//! globals to this one, which is instantiated last. Its start function saves their values.

use wasm_encoder::{
    CodeSection, ConstExpr, ExportKind, ExportSection, Function, FunctionSection, GlobalSection, GlobalType,
    ImportSection, Module, StartSection, TypeSection, ValType,
};

/// The export that restores the saved values.
pub(crate) const RESTORE_EXPORT: &str = "lockstep-restore-globals";

/// A mutable global of a core instance.
pub(super) struct Variable {
    pub instance: u32,
    pub index: u32,
    pub ty: GlobalType,
}

/// Returns the name under which a guest module exports the global with this index.
pub(super) fn export_name(index: u32) -> String {
    format!("lockstep:global-{index}")
}

/// Builds the module. It imports from each instance under that instance's index.
pub(super) fn module(variables: &[Variable]) -> Module {
    let mut imports = ImportSection::new();
    let mut copies = GlobalSection::new();
    let mut save = Function::new([]);
    let mut restore = Function::new([]);
    for (original, Variable { instance, index, ty }) in (0..).zip(variables) {
        // The imported globals come first in the index space, and their copies follow in the same order.
        let copy = variables.len() as u32 + original;
        imports.import(&instance.to_string(), &export_name(*index), *ty);
        copies.global(*ty, &zero(ty.val_type));
        save.instructions().global_get(original).global_set(copy);
        restore.instructions().global_get(copy).global_set(original);
    }

    let mut types = TypeSection::new();
    let mut functions = FunctionSection::new();
    let mut code = CodeSection::new();
    types.ty().function([], []);
    for mut function in [save, restore] {
        function.instructions().end();
        functions.function(0);
        code.function(&function);
    }

    // Function 0 is `save`, and function 1 is `restore`.
    let mut exports = ExportSection::new();
    exports.export(RESTORE_EXPORT, ExportKind::Func, 1);
    let mut module = Module::new();
    module.section(&types).section(&imports).section(&functions).section(&copies).section(&exports);
    module.section(&StartSection { function_index: 0 }).section(&code);
    module
}

fn zero(ty: ValType) -> ConstExpr {
    match ty {
        ValType::I32 => ConstExpr::i32_const(0),
        ValType::I64 => ConstExpr::i64_const(0),
        ValType::F32 => ConstExpr::f32_const(0.0.into()),
        ValType::F64 => ConstExpr::f64_const(0.0.into()),
        ValType::V128 => ConstExpr::v128_const(0),
        ValType::Ref(reference) => ConstExpr::ref_null(reference.heap_type),
    }
}
