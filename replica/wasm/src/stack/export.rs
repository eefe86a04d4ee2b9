//! Asks a trapped interpreter for its stack.
//!
//! The interpreter's frames are still linked in its memory, so a nested call sees them as its callers. A trapped
//! component cannot be entered, so this calls the core function behind the export. Wasmtime lets nothing that can fail
//! return to a trapped instance. The function therefore cannot call the host, and its memory must grow beforehand.

use wasmtime::{Memory, Store, WasmCoreDump};

use super::EXPORT;
use crate::host::Host;
use crate::meter::trapped;

/// The steps that the export may take.
const STACK_STEPS: u64 = 5_000_000;
/// The memory that the export may add, even beyond the machine's limit.
const STACK_MEMORY_BYTES: u64 = 4 << 20;
/// The size to which the result is cut.
const STACK_TEXT_BYTES_MAX: usize = 64 << 10;

/// Returns the export's text. The trap can have left the interpreter in a state in which this fails.
pub(super) fn call(store: &mut Store<Host>, dump: &WasmCoreDump, memory: Memory) -> Option<Vec<u8>> {
    let function = dump
        .instances()
        .iter()
        .find_map(|instance| instance.get_func(&mut *store, EXPORT)?.typed::<(), u32>(&*store).ok())?;

    store.data_mut().allow_only_growth(STACK_MEMORY_BYTES);
    let pages = STACK_MEMORY_BYTES / memory.page_size(&*store);
    let first_spare_page = memory.grow(&mut *store, pages).unwrap_or(0);
    store.data_mut().allow_only_growth(0);
    trapped::restart(store, dump, STACK_STEPS, first_spare_page)?;

    // The function returns the address of two words, which are the start and the length of the text.
    let result = function.call(&mut *store, ()).ok()?;
    let data = memory.data(&*store);
    let word = |at: usize| Some(u32::from_le_bytes(*data.get(at..)?.first_chunk()?) as usize);
    let start = word(result as usize)?;
    let length = word(result as usize + 4)?;
    Some(data.get(start..)?.get(..length.min(STACK_TEXT_BYTES_MAX))?.to_vec())
}
