//! Makes the source map of a compiled machine, from which a replica logs the stack of a failed call.
//!
//! A map has only the project's own code, with relative paths. It is therefore small, and the same in every directory.

pub mod go;
pub mod rust;

use std::collections::BTreeMap;

use lockstep_wasm::{SourceFrame, SourceMap, SourceRow};

/// A frame of the project's code. Its line is 0 if the compiler has recorded none.
struct Frame {
    function: String,
    file: String,
    line: u32,
}

#[derive(Default)]
struct Builder {
    map: SourceMap,
    numbers: BTreeMap<SourceFrame, u32>,
}

impl Builder {
    /// Sets the frames, from the innermost, for the code from a position on. The places must come in order.
    fn add(&mut self, function: u32, position: u32, frames: &[Frame]) {
        // Number the frames from the outermost, because each refers to its caller. The number 0 stands for no frame.
        let mut innermost = 0;
        for Frame { function, file, line } in frames.iter().rev() {
            let text = if *line == 0 { format!("{function} ({file})") } else { format!("{function} ({file}:{line})") };
            innermost = *self.numbers.entry(SourceFrame { text, caller: innermost }).or_insert_with_key(|frame| {
                self.map.frames.push(frame.clone());
                self.map.frames.len() as u32
            });
        }

        let previous = match self.map.rows.last() {
            Some(row) if row.function == function => row.frame,
            _ => 0,
        };
        if innermost != previous {
            self.map.rows.push(SourceRow { function, position, frame: innermost });
        }
    }
}

/// Adds a map to its module. A machine works without one, so a toolchain's unknown format does not fail the build.
fn append(map: Option<SourceMap>, mut module: Vec<u8>) -> Vec<u8> {
    match map.filter(|map| !map.rows.is_empty()) {
        Some(map) => map.append_to(&mut module),
        None => eprintln!("warning: found no line tables for the project's code, so the log will have no stacks"),
    }
    module
}

fn count_functions(imports: wasmparser::ImportSectionReader<'_>) -> u32 {
    imports.into_imports().flatten().filter(|import| matches!(import.ty, wasmparser::TypeRef::Func(_))).count() as u32
}
