//! The state that a core module defines: its memory, its mutable globals, and whatever else its code can change.
//!
//! The rewritten module lacks the initial contents of its memory. The host supplies them as an [`Image`], from which it
//! can also restore the memory.

use lockstep_types::limits::CODE_BYTES_MAX;
use wasmparser::{BinaryReaderError, ConstExpr, DataKind, GlobalType, Operator, Payload, TypeRef};

use super::setup::{Image, PAGE_BYTES};

#[derive(Default)]
pub(super) struct State<'a> {
    /// The number of globals that the module imports, which precede its own in the index space.
    imported_globals: u32,
    /// The mutable globals that the module defines, with their indices.
    pub variables: Vec<(u32, GlobalType)>,
    /// The initial size of the memory that the module defines.
    memory_bytes: Option<u64>,
    /// The active data segments and their addresses, unless they stay in the module.
    segments: Vec<(u64, &'a [u8])>,
    /// Whether the active segments stay, because they are not all at fixed places in the module's own memory.
    pub keeps_data: bool,
    /// Whether an instruction has the index of a data segment.
    pub names_data: bool,
    /// Whether an instruction changes a table or drops a segment.
    changes_more: bool,
}

impl<'a> State<'a> {
    /// Notes a section that has been validated.
    pub fn note_section(&mut self, payload: &Payload<'a>) -> Result<(), BinaryReaderError> {
        match payload {
            Payload::ImportSection(section) => {
                for import in section.clone().into_imports() {
                    if matches!(import?.ty, TypeRef::Global(_)) {
                        self.imported_globals += 1;
                    }
                }
            }
            Payload::GlobalSection(section) => {
                for (index, global) in (self.imported_globals..).zip(section.clone()) {
                    let ty = global?.ty;
                    if ty.mutable {
                        self.variables.push((index, ty));
                    }
                }
            }
            Payload::MemorySection(section) => {
                let memory = section.clone().into_iter().next().transpose()?;
                self.memory_bytes = memory.map(|memory| memory.initial * PAGE_BYTES);
            }
            Payload::DataSection(section) => {
                for segment in section.clone() {
                    let segment = segment?;
                    if let DataKind::Active { offset_expr, .. } = segment.kind {
                        self.note_segment(constant(&offset_expr), segment.data);
                    }
                }
                // An image includes the gaps between its segments, so a few distant ones could make it huge.
                let (start, end) = self.extent();
                self.keeps_data |= end - start > CODE_BYTES_MAX as u64;
                if self.keeps_data {
                    self.segments = Vec::new();
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Notes an active segment, whose address is `None` unless it is a constant.
    fn note_segment(&mut self, address: Option<u64>, data: &'a [u8]) {
        let (Some(address), Some(memory_bytes)) = (address, self.memory_bytes) else {
            self.keeps_data = true;
            return;
        };
        let end = address + data.len() as u64;
        if end > memory_bytes {
            self.keeps_data = true;
        } else if !data.is_empty() {
            self.segments.push((address, data));
        }
    }

    pub fn note_instruction(&mut self, operator: &Operator<'_>) {
        use Operator::*;
        self.names_data |= matches!(operator, MemoryInit { .. } | DataDrop { .. });
        self.changes_more |= matches!(
            operator,
            TableSet { .. }
                | TableGrow { .. }
                | TableFill { .. }
                | TableCopy { .. }
                | TableInit { .. }
                | ElemDrop { .. }
                | DataDrop { .. }
        );
    }

    /// Returns whether the images and the variables are all that an instance needs to be as good as new.
    pub fn is_restorable(&self) -> bool {
        !self.keeps_data && !self.changes_more
    }

    /// Returns the start and the end of the pages that hold the segments.
    fn extent(&self) -> (u64, u64) {
        let start = self.segments.iter().map(|(address, _)| *address).min().unwrap_or(0);
        let end = self.segments.iter().map(|(address, data)| address + data.len() as u64).max().unwrap_or(0);
        (start - start % PAGE_BYTES, end.next_multiple_of(PAGE_BYTES))
    }

    /// Returns the initial state of the module's memory.
    pub fn image(&self) -> Image {
        let (start, end) = self.extent();
        let mut data = vec![0; (end - start) as usize];
        for (address, segment) in &self.segments {
            data[(address - start) as usize..][..segment.len()].copy_from_slice(segment);
        }
        Image { memory_bytes: self.memory_bytes.unwrap_or(0), start, data }
    }
}

/// Returns the value of an expression that consists of one `i32.const`.
fn constant(expression: &ConstExpr<'_>) -> Option<u64> {
    let mut operators = expression.get_operators_reader();
    match (operators.read().ok()?, operators.read().ok()?) {
        (Operator::I32Const { value }, Operator::End) => Some(value.cast_unsigned().into()),
        _ => None,
    }
}
