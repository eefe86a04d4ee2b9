//! The module that stands in for WASI.
//!
//! The build script assembles `wasi.wat`, because an assembler would add most of a megabyte to the programs. This
//! module adds what depends on the machine.

use std::collections::BTreeMap;

use wasm_encoder::reencode::{Error, Reencode, RoundtripReencoder};
use wasm_encoder::{Encode, ExportKind, Function, ImportSection, Module, RawSection, SectionId, ValType};
use wasmparser::{BinaryReader, FuncType, Parser, Payload, TypeRef};

use super::WASI;
use crate::world::World;

const BASE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/wasi.wasm"));
/// The name that `wasi.wat` uses for the host interface.
const HOST: &str = "{host}";
const EBADF: i32 = 8;
/// The first byte of a function type.
const FUNCTION_TYPE: u8 = 0x60;

/// Returns a module with all WASI functions that `module` imports. Those for files and sockets return `EBADF`.
pub fn stub(world: World, module: &[u8]) -> Result<Vec<u8>, Error> {
    let (mut missing, mut imports) = (wasi_imports(module)?, ImportSection::new());
    let (mut types, mut functions, mut sections) = (0, 0, Vec::new());
    for payload in Parser::new(0).parse_all(BASE) {
        let payload = payload?;
        sections.extend(payload.as_section());
        match payload {
            Payload::TypeSection(section) => types = section.count(),
            Payload::FunctionSection(section) => functions += section.count(),
            Payload::ImportSection(section) => {
                for import in section.into_imports() {
                    let import = import?;
                    functions += u32::from(matches!(import.ty, TypeRef::Func(_)));
                    let from = if import.module == HOST { world.host } else { import.module };
                    imports.import(from, import.name, RoundtripReencoder.entity_type(import.ty)?);
                }
            }
            Payload::ExportSection(section) => {
                section.into_iter().try_for_each(|export| export.map(|export| drop(missing.remove(export.name))))?;
            }
            _ => {}
        }
    }

    let (additions, mut stub) = (entries(&missing, types, functions)?, Module::new());
    for (id, range) in sections {
        let mut data = BASE[range].to_vec();
        if let Some((_, added)) = additions.iter().find(|(section, _)| u8::from(*section) == id) {
            let (mut reader, mut count) = (BinaryReader::new(&data, 0), Vec::new());
            (reader.read_var_u32()? as usize + missing.len()).encode(&mut count);
            data = [&count, &data[reader.current_position()..], added].concat();
        }
        if id == u8::from(SectionId::Import) {
            stub.section(&imports)
        } else {
            stub.section(&RawSection { id, data: &data })
        };
    }
    Ok(stub.finish())
}

/// Encodes the entries of each section for functions that fail. They follow this many types and functions.
fn entries(failing: &BTreeMap<&str, FuncType>, types: u32, functions: u32) -> Result<[(SectionId, Vec<u8>); 4], Error> {
    let mut sections =
        [SectionId::Type, SectionId::Function, SectionId::Export, SectionId::Code].map(|id| (id, Vec::new()));
    let [(_, signatures), (_, declarations), (_, exports), (_, bodies)] = &mut sections;
    let mut body = Function::new([]);
    body.instructions().i32_const(EBADF).end();
    for (index, (name, signature)) in (0..).zip(failing) {
        signatures.push(FUNCTION_TYPE);
        RoundtripReencoder.val_types(signature.params().to_vec())?.encode(signatures);
        [ValType::I32][..].encode(signatures);
        (types + index).encode(declarations);
        name.encode(exports);
        ExportKind::Func.encode(exports);
        (functions + index).encode(exports);
        body.encode(bodies);
    }
    Ok(sections)
}

fn wasi_imports(module: &[u8]) -> wasmparser::Result<BTreeMap<&str, FuncType>> {
    let (mut types, mut imports) = (Vec::new(), BTreeMap::new());
    for payload in Parser::new(0).parse_all(module) {
        match payload? {
            Payload::TypeSection(section) => types = section.into_iter_err_on_gc_types().collect::<Result<_, _>>()?,
            Payload::ImportSection(section) => {
                for import in section.into_imports() {
                    let import = import?;
                    if let (WASI, TypeRef::Func(index)) = (import.module, import.ty) {
                        imports.extend(types.get(index as usize).map(|found: &FuncType| (import.name, found.clone())));
                    }
                }
            }
            _ => {}
        }
    }
    Ok(imports)
}
