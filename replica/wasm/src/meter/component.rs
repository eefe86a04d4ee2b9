//! The second pass over a component: it adds the counters' module and connects it to the guest modules and the host.

use wasm_encoder::reencode::{Reencode, ReencodeComponent, RoundtripReencoder};
use wasm_encoder::{
    Alias, CanonicalFunctionSection, Component, ComponentAliasSection, ComponentExportKind, ComponentExportSection,
    ComponentSectionId, ComponentTypeSection, ExportKind, InstanceSection, ModuleArg, ModuleSection,
    NestedComponentSection, PrimitiveValType, RawSection,
};
use wasmparser::{
    CanonicalFunction, ComponentAlias, ComponentAliasSectionReader, ComponentCanonicalSectionReader, Instance,
    InstanceSectionReader, Payload,
};

use super::counters::{self, SWAP_EXPORT};
use super::module;
use super::survey::{Layout, Role, Survey, parser};
use crate::error::CodeError;
use crate::source_map::SourceMap;

/// The index of the counters' module and of its instance. The guest's own modules and core instances move up by one.
const COUNTERS: u32 = 0;

/// Returns the component with counters, and its source map.
pub(super) fn rewrite(file: &[u8], survey: &Survey) -> Result<(Vec<u8>, Option<SourceMap>), CodeError> {
    let (mapped_module, mut map) = survey.source_map.clone().unzip();
    let (mut layouts, mut modules) = (survey.components.iter(), survey.modules.iter().enumerate());
    let mut begin = || Rewriter::new(*layouts.next().expect("the survey lists every component"));
    let (mut current, mut parents, mut in_module) = (begin(), Vec::new(), false);
    for payload in parser().parse_all(file) {
        match payload? {
            Payload::End(_) if in_module => in_module = false,
            _ if in_module => {}
            Payload::ModuleSection { unchecked_range, .. } => {
                let (index, frames) = modules.next().expect("the survey lists every module");
                let map = map.as_mut().filter(|_| mapped_module == Some(index));
                let module =
                    module::rewrite(&file[unchecked_range], frames, current.is_metered(), survey.may_give_stack, map)?;
                current.output.section(&RawSection { id: ComponentSectionId::CoreModule.into(), data: &module });
                in_module = true;
            }
            Payload::ComponentSection { .. } => parents.push(std::mem::replace(&mut current, begin())),
            Payload::End(_) => {
                let Some(parent) = parents.pop() else { break };
                let child = std::mem::replace(&mut current, parent).finish();
                current.output.section(&NestedComponentSection(&child));
            }
            payload => current.section(file, payload)?,
        }
    }
    Ok((current.finish().finish(), map))
}

struct Rewriter {
    layout: Layout,
    output: Component,
}

impl Rewriter {
    fn new(layout: Layout) -> Self {
        let mut output = Component::new();
        if layout.role == Role::Metered {
            let mut instances = InstanceSection::new();
            instances.instantiate(COUNTERS, [] as [(&str, ModuleArg); 0]);
            output.section(&ModuleSection(&counters::module())).section(&instances);
        }
        Rewriter { layout, output }
    }

    fn is_metered(&self) -> bool {
        self.layout.role == Role::Metered
    }

    fn section(&mut self, file: &[u8], payload: Payload<'_>) -> Result<(), CodeError> {
        match payload {
            Payload::InstanceSection(section) if self.is_metered() => self.core_instances(section)?,
            Payload::ComponentAliasSection(section) if self.is_metered() => self.aliases(section)?,
            Payload::ComponentCanonicalSection(section) => self.canonical_functions(section)?,
            Payload::CustomSection(_) => {}
            payload => {
                if let Some((id, range)) = payload.as_section() {
                    self.output.section(&RawSection { id, data: &file[range] });
                }
            }
        }
        Ok(())
    }

    fn core_instances(&mut self, section: InstanceSectionReader<'_>) -> Result<(), CodeError> {
        let mut instances = InstanceSection::new();
        for instance in section {
            match instance? {
                Instance::Instantiate { module_index, args } => {
                    let own = args.iter().map(|argument| (argument.name, ModuleArg::Instance(argument.index + 1)));
                    let all: Vec<_> = own.chain([(counters::MODULE, ModuleArg::Instance(COUNTERS))]).collect();
                    instances.instantiate(module_index + 1, all);
                }
                instance => RoundtripReencoder.parse_instance(&mut instances, instance)?,
            }
        }
        self.output.section(&instances);
        Ok(())
    }

    fn aliases(&mut self, section: ComponentAliasSectionReader<'_>) -> Result<(), CodeError> {
        let mut aliases = ComponentAliasSection::new();
        for alias in section {
            aliases.alias(match alias? {
                ComponentAlias::CoreInstanceExport { kind, instance_index, name } => {
                    let kind = RoundtripReencoder.export_kind(kind)?;
                    Alias::CoreInstanceExport { instance: instance_index + 1, kind, name }
                }
                alias => RoundtripReencoder.component_alias(alias)?,
            });
        }
        self.output.section(&aliases);
        Ok(())
    }

    fn canonical_functions(&mut self, section: ComponentCanonicalSectionReader<'_>) -> Result<(), CodeError> {
        let mut functions = CanonicalFunctionSection::new();
        for function in section {
            let function = match function? {
                // Handles take host memory that no limit covers, and the world has no resources. `resource.rep` has
                // the same signature, and always traps because no handle exists.
                CanonicalFunction::ResourceNew { resource } => CanonicalFunction::ResourceRep { resource },
                function => function,
            };
            RoundtripReencoder.parse_component_canonical(&mut functions, function)?;
        }
        self.output.section(&functions);
        Ok(())
    }

    /// Exports the function that swaps the steps. It is defined last, so no index of the guest can refer to it.
    fn finish(mut self) -> Component {
        let mut aliases = ComponentAliasSection::new();
        match self.layout.role {
            Role::Stub => return self.output,
            Role::Wrapper(instance) => {
                aliases.alias(Alias::InstanceExport { instance, kind: ComponentExportKind::Func, name: SWAP_EXPORT });
                self.output.section(&aliases);
            }
            Role::Metered => {
                aliases.alias(Alias::CoreInstanceExport {
                    instance: COUNTERS,
                    kind: ExportKind::Func,
                    name: SWAP_EXPORT,
                });
                let mut types = ComponentTypeSection::new();
                types.function().params([("steps", PrimitiveValType::S64)]).result(Some(PrimitiveValType::S64.into()));
                let mut functions = CanonicalFunctionSection::new();
                functions.lift(self.layout.core_functions, self.layout.types, []);
                self.output.section(&aliases).section(&types).section(&functions);
            }
        }
        let mut exports = ComponentExportSection::new();
        exports.export(SWAP_EXPORT, ComponentExportKind::Func, self.layout.functions, None);
        self.output.section(&exports);
        self.output
    }
}
