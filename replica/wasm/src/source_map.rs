//! The table that leads from places in a core module to frames of the machine's source, and its encoding.
//!
//! The encoding consists of WebAssembly's unsigned numbers, names and vectors:
//!
//! ```text
//! imported_functions  vec(text caller)  vec(function position frame)  vec(set_up_at bytes)  main_goroutine
//! ```
//!
//! A row has its function as the distance from the previous row's. Within a function, the same holds for its position.
//! The third vector is empty unless the language is Go. Another encoding needs another name for the section.

use std::iter;

use wasm_encoder::{CustomSection, Encode, Section};
use wasmparser::BinaryReader;

/// The size above which a map is ignored.
const SOURCE_MAP_BYTES_MAX: usize = 4 << 20;
/// The most items in one of its vectors, which bounds the memory for decoding.
const ITEMS_MAX: u32 = 1 << 19;
/// The most frames that are read for one place.
const INLINED_FRAMES_MAX: usize = 32;
/// The size to which an entry of a stack is cut before it is escaped.
pub(crate) const ENTRY_BYTES_MAX: usize = 256;

/// The source locations of a core module, which `lockstep machine build` adds as a custom section. The host uses them
/// only for its log, and ignores a map that is malformed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceMap {
    /// The number of functions that the module imports. The map numbers the others from 0.
    pub imported_functions: u32,
    /// The frames, which are numbered from 1. The number 0 stands for none.
    pub frames: Vec<SourceFrame>,
    /// The rows, in the order of their functions and positions.
    pub rows: Vec<SourceRow>,
    /// The layout of the stacks, if the language is Go.
    pub go: Option<GoLayout>,
}

/// A line in a function of the machine's source.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceFrame {
    /// The text for the log.
    pub text: String,
    /// The number of the frame into which the compiler has inlined this one.
    pub caller: u32,
}

/// The innermost frame of the code from a position to the next row of the same function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceRow {
    /// The number of the function.
    pub function: u32,
    /// The offset in the function's body. For Go, it is the lower half of an address instead.
    pub position: u32,
    /// The number of the frame.
    pub frame: u32,
}

/// What the host needs to unwind the stack of a goroutine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GoLayout {
    /// For each function, the position from which it has a frame, and the bytes of that frame.
    pub frames: Vec<(u32, u32)>,
    /// The address of the goroutine that runs the exports.
    pub main_goroutine: u32,
}

impl GoLayout {
    /// The position that the host looks up if it knows only the function. No address has it.
    pub const UNKNOWN_POSITION: u32 = 1 << 16;
}

impl SourceMap {
    pub(crate) const SECTION: &str = "lockstep:source-map";

    /// Adds the map to a core module.
    ///
    /// # Panics
    /// If the rows are out of order.
    pub fn append_to(&self, module: &mut Vec<u8>) {
        CustomSection { name: Self::SECTION.into(), data: self.encode().into() }.append_to(module);
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.imported_functions.encode(&mut bytes);
        self.frames.len().encode(&mut bytes);
        for SourceFrame { text, caller } in &self.frames {
            text.encode(&mut bytes);
            caller.encode(&mut bytes);
        }

        self.rows.len().encode(&mut bytes);
        let distance = |from: u32, to: u32| to.checked_sub(from).expect("the rows are in order");
        let mut last_function = 0;
        let mut last_position = 0;
        for &SourceRow { function, position, frame } in &self.rows {
            let base = if function == last_function { last_position } else { 0 };
            distance(last_function, function).encode(&mut bytes);
            distance(base, position).encode(&mut bytes);
            frame.encode(&mut bytes);
            last_function = function;
            last_position = position;
        }

        let (go_frames, main_goroutine) = match &self.go {
            Some(go) => (&go.frames[..], go.main_goroutine),
            None => (&[][..], 0),
        };
        go_frames.len().encode(&mut bytes);
        for (set_up_at, frame_bytes) in go_frames {
            set_up_at.encode(&mut bytes);
            frame_bytes.encode(&mut bytes);
        }
        main_goroutine.encode(&mut bytes);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<SourceMap> {
        if bytes.len() > SOURCE_MAP_BYTES_MAX {
            return None;
        }
        let reader = &mut BinaryReader::new(bytes, 0);
        let imported_functions = number(reader)?;
        let frames = vector(reader, |reader| {
            Some(SourceFrame { text: reader.read_string().ok()?.into(), caller: number(reader)? })
        })?;

        let mut function = 0u32;
        let mut position = 0u32;
        let rows = vector(reader, |reader| {
            let function_distance = number(reader)?;
            function = function.checked_add(function_distance)?;
            let base = if function_distance == 0 { position } else { 0 };
            position = number(reader)?.checked_add(base)?;
            Some(SourceRow { function, position, frame: number(reader)? })
        })?;

        let go_frames = vector(reader, |reader| Some((number(reader)?, number(reader)?)))?;
        let main_goroutine = number(reader)?;
        let go = if go_frames.is_empty() { None } else { Some(GoLayout { frames: go_frames, main_goroutine }) };
        Some(SourceMap { imported_functions, frames, rows, go })
    }

    /// Returns the frames of a place, from the innermost.
    pub(crate) fn frames_at(&self, function: u32, position: u32) -> impl Iterator<Item = &str> {
        let before = self.rows.partition_point(|row| (row.function, row.position) <= (function, position));
        let row = self.rows[..before].last().filter(|row| row.function == function);
        let frame = |number: u32| self.frames.get(number.checked_sub(1)? as usize);
        let frames = iter::successors(row.and_then(|row| frame(row.frame)), move |inner| frame(inner.caller));
        frames.take(INLINED_FRAMES_MAX).map(|frame| &*frame.text)
    }

    pub(crate) fn rows_of(&mut self, function: u32) -> &mut [SourceRow] {
        let start = self.rows.partition_point(|row| row.function < function);
        let end = self.rows.partition_point(|row| row.function <= function);
        &mut self.rows[start..end]
    }
}

fn number(reader: &mut BinaryReader<'_>) -> Option<u32> {
    reader.read_var_u32().ok()
}

fn vector<T>(
    reader: &mut BinaryReader<'_>,
    mut item: impl FnMut(&mut BinaryReader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let count = number(reader)?;
    if count > ITEMS_MAX {
        return None;
    }
    (0..count).map(|_| item(reader)).collect()
}
