//! Rewrites a core module: it imports the counters, and its own functions and globals move up to make room.

use wasm_encoder::reencode::{Error, Reencode, utils};
use wasm_encoder::{
    BlockType, CodeSection, Function, FunctionSection, ImportSection, Module, NameMap, NameSection, SectionId,
    TypeSection,
};
use wasmparser::{
    CustomSectionReader, FunctionBody, FunctionSectionReader, ImportSectionReader, KnownCustom, Name, Operator,
    TypeSectionReader,
};

use super::survey::{Frame, parser};
use super::{counters, function};

/// Returns the rewritten module. Unless it is `metered`, it is a stub, and each function either is empty or traps.
pub(super) fn rewrite(original: &[u8], frames: &[Frame], metered: bool) -> Result<Vec<u8>, Error> {
    let metered = metered && !frames.is_empty();
    let mut rewriter = Rewriter { frames, metered, results: Vec::new(), functions: Vec::new(), has_imports: false };
    let mut module = Module::new();
    rewriter.parse_core_module(&mut module, parser(), original)?;
    Ok(module.finish())
}

struct Rewriter<'a> {
    frames: &'a [Frame],
    metered: bool,
    /// For each of the module's own types, the type of a block that has the same results.
    results: Vec<BlockType>,
    /// The type of each function that the module defines.
    functions: Vec<u32>,
    has_imports: bool,
}

impl Rewriter<'_> {
    fn add_imports(&mut self, imports: &mut ImportSection) {
        self.has_imports = true;
        if self.metered {
            counters::add_imports(imports, self.results.len() as u32);
        }
    }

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
            let results = self.val_types(ty?.results().to_vec())?;
            self.results.push(match results[..] {
                [] => BlockType::Empty,
                [result] => BlockType::Result(result),
                _ => {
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
            code.raw(&function::rewrite(&body, self.frames[index], self.results[self.functions[index] as usize])?);
            return Ok(());
        }
        let mut stub = Function::new([]);
        if !matches!(body.get_operators_reader()?.read()?, Operator::End) {
            stub.instructions().unreachable();
        }
        stub.instructions().end();
        code.function(&stub);
        Ok(())
    }

    /// Keeps only the names of functions, for backtraces. Malformed names do not make a module invalid.
    fn parse_custom_section(&mut self, module: &mut Module, section: CustomSectionReader<'_>) -> Result<(), Error> {
        let KnownCustom::Name(subsections) = section.as_known() else { return Ok(()) };
        let mut functions = NameMap::new();
        for subsection in subsections.into_iter().map_while(Result::ok) {
            let Name::Function(names) = subsection else { continue };
            for naming in names.into_iter().map_while(Result::ok) {
                functions.append(self.function_index(naming.index)?, naming.name);
            }
        }
        let mut names = NameSection::new();
        names.functions(&functions);
        module.section(&names);
        Ok(())
    }
}
