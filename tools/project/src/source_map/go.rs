//! Turns the tables that Go's runtime has for its own tracebacks into a source map.
//!
//! Go's linker writes no DWARF for WebAssembly. The tables are in the module's memory, in the format of Go 1.20 and
//! later, which `runtime/symtab.go` defines. Reading them here keeps replicas independent of that format.

use std::iter;

use lockstep_wasm::{GoLayout, SourceMap};
use wasmparser::{DataKind, Parser, Payload};

use super::{Builder, Frame, append, count_functions};
use crate::pack::data::constant;

/// The start of `pcHeader`: the format's number, and the sizes of an instruction and a pointer.
const HEADER: [u8; 8] = [0xf1, 0xff, 0xff, 0xff, 0, 0, 1, 8];
/// The global that holds the running goroutine.
const GOROUTINE: usize = 2;
/// The upper half of the first function's addresses.
const FIRST_FUNCTION: usize = 0x1000;

// The offsets of `text` and `gofunc` in `moduledata`.
const CODE: usize = 176;
const FUNCTION_DATA: usize = 320;

// The offsets of fields in `_func`.
const NAME: usize = 4;
const FRAME_SIZES: usize = 16;
const FILES: usize = 20;
const LINES: usize = 24;
const TABLE_COUNT: usize = 28;
const UNIT: usize = 32;
const DATA_COUNT: usize = 43;
const TABLES: usize = 44;

/// The index among a function's tables of the one that leads from positions to inlined calls.
const INLINED_CALL_TABLE: usize = 2;
/// The index among a function's data of its inlined calls.
const INLINED_CALLS: usize = 3;
/// The size of `inlinedCall`. It has the offset of a name at 4, and the position of the call at 8.
const INLINED_CALL_BYTES: usize = 16;
/// A bound that only tables of an unknown format reach.
const INLINING_DEPTH_MAX: usize = 100;

/// Adds a source map to an initialized module. The project's files are those below one of these import paths.
pub fn add_source_map(module: Vec<u8>, import_paths: &[&str]) -> Vec<u8> {
    append(source_map(&module, import_paths), module)
}

fn source_map(module: &[u8], import_paths: &[&str]) -> Option<SourceMap> {
    let (mut builder, mut memory) = (Builder::default(), Vec::new());
    let mut layout = GoLayout { frames: Vec::new(), main_goroutine: 0 };
    for payload in Parser::new(0).parse_all(module) {
        match payload.ok()? {
            Payload::ImportSection(imports) => builder.map.imported_functions = count_functions(imports),
            Payload::FunctionSection(functions) => layout.frames = vec![(0, 0); functions.count() as usize],
            Payload::GlobalSection(globals) => {
                layout.main_goroutine = constant(&globals.into_iter().nth(GOROUTINE)?.ok()?.init_expr)?;
            }
            Payload::DataSection(segments) => {
                for segment in segments.into_iter().flatten() {
                    let DataKind::Active { offset_expr, .. } = segment.kind else { continue };
                    let start = constant(&offset_expr)? as usize;
                    memory.resize(memory.len().max(start + segment.data.len()), 0);
                    memory[start..][..segment.data.len()].copy_from_slice(segment.data);
                }
            }
            _ => {}
        }
    }
    let tables = Tables::find(&memory, import_paths)?;
    let mut next = 0;
    for entry in (0..tables.count).map(|index| tables.functions + 8 * index) {
        let function = tables.function_at(entry).filter(|function| *function >= next)?;
        let record = tables.functions + tables.number(entry + 4)?;
        let sizes = tables.values(record + FRAME_SIZES)?;
        *layout.frames.get_mut(function)? =
            sizes.iter().find(|(_, bytes)| *bytes > 0).map_or((0, 0), |&(start, bytes)| (start, bytes as u32));
        tables.add_rows(&mut builder, function as u32, record)?;
        next = function + 1;
    }
    Some(SourceMap { go: Some(layout), ..builder.map })
}

/// The addresses of the runtime's tables.
struct Tables<'a> {
    memory: &'a [u8],
    import_paths: &'a [&'a str],
    count: usize,
    names: usize,
    units: usize,
    files: usize,
    values: usize,
    functions: usize,
    code: usize,
    function_data: usize,
}

/// The positions at which a value changes, each with the new value.
type Values = Vec<(u32, i32)>;

impl<'a> Tables<'a> {
    /// Finds `moduledata`, which starts with the addresses of the header and of the names.
    fn find(memory: &'a [u8], import_paths: &'a [&'a str]) -> Option<Self> {
        let word =
            |at: usize| Some(u32::try_from(u64::from_le_bytes(*memory.get(at..)?.first_chunk()?)).ok()? as usize);
        (0..memory.len()).step_by(8).find_map(|module| {
            let header = word(module).filter(|at| memory.get(*at..).is_some_and(|rest| rest.starts_with(&HEADER)))?;
            let table = |index: usize| Some(header + word(header + 32 + 8 * index)?);
            Some(Tables {
                memory,
                import_paths,
                count: word(header + 8)?,
                names: table(0).filter(|names| word(module + 8) == Some(*names))?,
                units: table(1)?,
                files: table(2)?,
                values: table(3)?,
                functions: table(4)?,
                code: word(module + CODE)?,
                function_data: word(module + FUNCTION_DATA)?,
            })
        })
    }

    fn number(&self, address: usize) -> Option<usize> {
        Some(u32::from_le_bytes(*self.memory.get(address..)?.first_chunk()?) as usize)
    }

    /// Returns the number of the function that an entry of the table of functions describes.
    fn function_at(&self, entry: usize) -> Option<usize> {
        let start = self.code + self.number(entry)?;
        // Older versions of Go give a whole address, and newer ones only its upper half.
        (if start >> 16 >= FIRST_FUNCTION { start >> 16 } else { start }).checked_sub(FIRST_FUNCTION)
    }

    fn text(&self, address: usize) -> Option<&'a str> {
        str::from_utf8(self.memory.get(address..)?.split(|byte| *byte == 0).next()?).ok()
    }

    /// Decodes the table whose offset is in this field. It has pairs of a change of the value and a length.
    fn values(&self, field: usize) -> Option<Values> {
        let (offset, mut values) = (self.number(field)?, Vec::new());
        if offset == 0 {
            return Some(values);
        }
        let mut reader = wasmparser::BinaryReader::new(self.memory.get(self.values + offset..)?, 0);
        let (mut position, mut value) = (0u32, -1i32);
        while let Some(change) = reader.read_var_u32().ok().filter(|change| *change != 0 || values.is_empty()) {
            value = value.wrapping_add((change >> 1) as i32 ^ -((change & 1) as i32));
            values.push((position, value));
            position = position.checked_add(reader.read_var_u32().ok()?)?;
        }
        Some(values)
    }

    /// Returns the relative path of a function's file, if that belongs to the project.
    fn own_file(&self, record: usize, index: usize) -> Option<&'a str> {
        let path = self.text(self.files + self.number(self.units + 4 * (self.number(record + UNIT)? + index))?)?;
        self.import_paths.iter().find_map(|prefix| path.strip_prefix(prefix)?.strip_prefix('/'))
    }

    fn add_rows(&self, builder: &mut Builder, function: u32, record: usize) -> Option<()> {
        let (files, lines) = (self.values(record + FILES)?, self.values(record + LINES)?);
        let (table_count, data_count) = (self.number(record + TABLE_COUNT)?, *self.memory.get(record + DATA_COUNT)?);
        let (mut inlined, mut calls) = (Vec::new(), 0);
        if table_count > INLINED_CALL_TABLE && usize::from(data_count) > INLINED_CALLS {
            inlined = self.values(record + TABLES + 4 * INLINED_CALL_TABLE)?;
            calls = self.function_data + self.number(record + TABLES + 4 * (table_count + INLINED_CALLS))?;
        }
        let value = |values: &Values, position| {
            usize::try_from(values[..values.partition_point(|(start, _)| *start <= position)].last()?.1).ok()
        };
        let call = |position| Some(calls + INLINED_CALL_BYTES * value(&inlined, position)?);
        let frame = |position| {
            let file = self.own_file(record, value(&files, position)?)?.into();
            let name = self.text(self.names + self.number(call(position).map_or(record + NAME, |call| call + 4))?)?;
            // The file shows the directory of the package.
            let function = name.rsplit('/').next()?.into();
            Some(Frame { function, file, line: value(&lines, position)? as u32 })
        };
        let mut positions: Vec<u32> = [&files, &lines, &inlined].into_iter().flatten().map(|it| it.0).collect();
        positions.sort_unstable();
        for position in positions.into_iter().filter(|position| *position < GoLayout::UNKNOWN_POSITION) {
            let callers = iter::successors(Some(position), |inner| Some(self.number(call(*inner)? + 8)? as u32));
            builder.add(function, position, &callers.take(INLINING_DEPTH_MAX).filter_map(frame).collect::<Vec<_>>());
        }
        builder.add(function, GoLayout::UNKNOWN_POSITION, frame(0).map(|it| Frame { line: 0, ..it }).as_slice());
        Some(())
    }
}
