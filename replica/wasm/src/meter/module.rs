//! Rewrites a core module: it imports the counters, and its own functions and globals move up to make room. It also
//! exports its mutable globals, and loses the initial contents of its memory.

use wasm_encoder::reencode::{Error, Reencode, utils};
use wasm_encoder::{
    BlockType, CodeSection, DataSection, ExportKind, ExportSection, Function, FunctionSection, ImportSection, Module,
    NameMap, NameSection, SectionId, TypeSection,
};
use wasmparser::{
    CustomSectionReader, Data, DataKind, ExportSectionReader, FunctionBody, FunctionSectionReader, ImportSectionReader,
    KnownCustom, Name, Operator, TypeSectionReader, ValType,
};

use super::function::{self, Positions};
use super::state::State;
use super::survey::{CoreModule, Frame, parser};
use super::{counters, restorer};
use crate::source_map::{ENTRY_BYTES_MAX, SourceMap};

/// What a module gets.
#[derive(Clone, Copy)]
pub(super) struct Additions {
    /// Without counters, the module is a stub, and each function either is empty or traps.
    pub counters: bool,
    /// The exports for the restorer.
    pub variables: bool,
    /// Whether the host may ask a trapped instance for its stack, for which `memory.grow` must hand out spare pages.
    pub may_give_stack: bool,
}

/// Returns the rewritten module. The rows of its source map move with their instructions.
pub(super) fn rewrite(
    original: &[u8],
    CoreModule { frames, state }: &CoreModule<'_>,
    additions: Additions,
    map: Option<&mut SourceMap>,
) -> Result<Vec<u8>, Error> {
    let metered = additions.counters && !frames.is_empty();
    let mut rewriter = Rewriter {
        frames,
        state,
        metered,
        may_give_stack: additions.may_give_stack,
        map: map.filter(|_| metered),
        results: Vec::new(),
        takes_position: Vec::new(),
        functions: Vec::new(),
        has_imports: false,
        lacks_variables: additions.variables && !state.variables.is_empty(),
        is_shared_library: false,
    };
    let mut module = Module::new();
    rewriter.parse_core_module(&mut module, parser(), original)?;
    if rewriter.map.is_some() {
        let mut names = NameSection::new();
        names.module(counters::MAPPED_MODULE);
        module.section(&names);
    }
    Ok(module.finish())
}

struct Rewriter<'a> {
    frames: &'a [Frame],
    state: &'a State<'a>,
    metered: bool,
    may_give_stack: bool,
    map: Option<&'a mut SourceMap>,
    /// For each of the module's own types, the type of a block that has the same results.
    results: Vec<BlockType>,
    /// For each of those types, whether it is that of a Go function, whose parameter is the position to continue at.
    takes_position: Vec<bool>,
    /// The type of each function that the module defines.
    functions: Vec<u32>,
    has_imports: bool,
    /// Whether the exports for the restorer are still to be added.
    lacks_variables: bool,
    is_shared_library: bool,
}

impl Rewriter<'_> {
    fn add_imports(&mut self, imports: &mut ImportSection) {
        self.has_imports = true;
        if self.metered {
            counters::add_imports(imports, self.results.len() as u32);
        }
    }

    fn add_exports(&mut self, exports: &mut ExportSection) {
        if std::mem::take(&mut self.lacks_variables) {
            for (index, _) in &self.state.variables {
                let shifted = self.shift(*index, counters::GLOBALS.len());
                exports.export(&restorer::export_name(*index), ExportKind::Global, shifted);
            }
        }
    }

    /// Moves the index of a function or a global past the `imports` of that kind that a metered module gets.
    fn shift(&self, index: u32, imports: usize) -> u32 {
        if self.metered { index.saturating_add(imports as u32) } else { index }
    }
}

impl Reencode for Rewriter<'_> {
    type Error = std::convert::Infallible;

    fn function_index(&mut self, index: u32) -> Result<u32, Error> {
        Ok(self.shift(index, counters::FUNCTIONS.len()))
    }

    fn global_index(&mut self, index: u32) -> Result<u32, Error> {
        Ok(self.shift(index, counters::GLOBALS.len()))
    }

    fn parse_type_section(&mut self, types: &mut TypeSection, section: TypeSectionReader<'_>) -> Result<(), Error> {
        utils::parse_type_section(self, types, section.clone())?;
        counters::add_types(types);
        for ty in section.into_iter_err_on_gc_types() {
            let ty = ty?;
            self.takes_position.push(ty.params() == [ValType::I32] && ty.results() == [ValType::I32]);
            let results = self.val_types(ty.results().to_vec())?;
            self.results.push(match results[..] {
                [] => BlockType::Empty,
                [result] => BlockType::Result(result),
                _ => {
                    // A block with several results needs a type of its own.
                    types.ty().function([], results);
                    BlockType::FunctionType(types.len() - 1)
                }
            });
        }
        Ok(())
    }

    fn parse_import_section(
        &mut self,
        imports: &mut ImportSection,
        section: ImportSectionReader<'_>,
    ) -> Result<(), Error> {
        self.add_imports(imports);
        utils::parse_import_section(self, imports, section)
    }

    /// Adds an import or export section to a module that lacks it, at the place that the order of sections requires.
    fn intersperse_section_hook(
        &mut self,
        module: &mut Module,
        _after: Option<SectionId>,
        before: Option<SectionId>,
    ) -> Result<(), Error> {
        if before == Some(SectionId::Function) && !self.has_imports {
            let mut imports = ImportSection::new();
            self.add_imports(&mut imports);
            module.section(&imports);
        }
        use SectionId::{Code, Data, DataCount, Element, Start};
        let is_past_exports = matches!(before, None | Some(Start | Element | DataCount | Code | Data));
        if self.lacks_variables && is_past_exports {
            let mut exports = ExportSection::new();
            self.add_exports(&mut exports);
            module.section(&exports);
        }
        Ok(())
    }

    fn parse_export_section(
        &mut self,
        exports: &mut ExportSection,
        section: ExportSectionReader<'_>,
    ) -> Result<(), Error> {
        self.add_exports(exports);
        utils::parse_export_section(self, exports, section)
    }

    fn data_count(&mut self, count: u32) -> Result<u32, Error> {
        Ok(if self.state.keeps_data || self.state.names_data { count } else { 0 })
    }

    fn parse_data(&mut self, data: &mut DataSection, segment: Data<'_>) -> Result<(), Error> {
        if self.state.keeps_data {
            return utils::parse_data(self, data, segment);
        }
        // The image has the data. The segments stay only if an instruction refers to them by index.
        if !self.state.names_data {
            return Ok(());
        }
        match segment.kind {
            DataKind::Passive => _ = data.passive(segment.data.iter().copied()),
            // After the instantiation, an active segment is empty.
            DataKind::Active { .. } => _ = data.passive([]),
        }
        Ok(())
    }

    fn parse_function_section(
        &mut self,
        functions: &mut FunctionSection,
        section: FunctionSectionReader<'_>,
    ) -> Result<(), Error> {
        self.functions = section.clone().into_iter().collect::<Result<_, _>>()?;
        utils::parse_function_section(self, functions, section)
    }

    fn parse_function_body(&mut self, code: &mut CodeSection, body: FunctionBody<'_>) -> Result<(), Error> {
        let index = code.len() as usize;
        if self.metered {
            let ty = self.functions[index] as usize;
            // The longer form of `memory.grow` could take a function of a released module over the size limit.
            let first_type = self.may_give_stack.then_some(self.results.len() as u32);
            let positions = match &mut self.map {
                Some(map) if map.go.is_none() => Positions::Offsets(map.rows_of(index as u32)),
                Some(_) if self.takes_position[ty] => Positions::InParameter,
                _ => Positions::Offsets(&mut []),
            };
            let rewritten = function::rewrite(&body, self.frames[index], self.results[ty], first_type, positions)?;
            code.raw(&rewritten);
            return Ok(());
        }

        // Without counters, a function must do no work: an empty one stays empty, and any other traps.
        let mut stub = Function::new([]);
        let is_empty = matches!(body.get_operators_reader()?.read()?, Operator::End);
        if !is_empty {
            stub.instructions().unreachable();
        }
        stub.instructions().end();
        code.function(&stub);
        Ok(())
    }

    /// Keeps only the names of functions, for backtraces. Malformed names do not make a module invalid.
    ///
    /// The shared libraries of a component are an interpreter, whose names say nothing about the machine's code.
    fn parse_custom_section(&mut self, module: &mut Module, section: CustomSectionReader<'_>) -> Result<(), Error> {
        self.is_shared_library |= section.name() == "dylink.0";
        if self.is_shared_library || self.map.is_some() {
            return Ok(());
        }
        let KnownCustom::Name(subsections) = section.as_known() else { return Ok(()) };
        let mut functions = NameMap::new();
        for subsection in subsections.into_iter().map_while(Result::ok) {
            let Name::Function(names) = subsection else { continue };
            for naming in names.into_iter().map_while(Result::ok) {
                // Each trap copies the names of its frames.
                let name = &naming.name[..naming.name.ceil_char_boundary(ENTRY_BYTES_MAX + 1)];
                functions.append(self.function_index(naming.index)?, name);
            }
        }
        let mut names = NameSection::new();
        names.functions(&functions);
        module.section(&names);
        Ok(())
    }
}
