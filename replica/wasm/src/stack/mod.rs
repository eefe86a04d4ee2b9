//! Finds the source stack of a failed call, for the log. Nothing here affects a result.
//!
//! | Guest | Source of the frames |
//! |---|---|
//! | An interpreter | Its optional export `stack`, which `export` calls in the trapped instance |
//! | Rust | Wasmtime's backtrace, and the module's [`SourceMap`] |
//! | Go | The goroutine's stack in memory, which `goroutine` unwinds with the module's [`SourceMap`] |
//! | Any other | Wasmtime's backtrace, and the module's names |
//!
//! All of this work happens after the trap, so a call that succeeds pays nothing for it.

mod export;
mod goroutine;

use wasmtime::{FrameInfo, Memory, Store, WasmCoreDump};

use crate::host::Host;
use crate::log::Escaped;
use crate::meter::trapped;
use crate::source_map::{ENTRY_BYTES_MAX, GoLayout, SourceMap};

/// The number of frames that are examined, from the innermost.
pub(crate) const EXAMINED_FRAMES_MAX: usize = 256;
/// The number of entries in a stack.
const STACK_ENTRIES_MAX: usize = 64;
/// The number of those that come from the outer end of a longer stack.
const OUTER_ENTRIES: usize = 16;
/// The most frames that one round of a collapsed recursion has.
const CYCLE_FRAMES_MAX: usize = 8;
/// The fewest rounds that are collapsed.
const CYCLE_ROUNDS_MIN: usize = 4;

/// The entry that stands for omitted frames.
const OMITTED: &str = "…";
/// The entry that stands for further rounds of the frames before it.
const RECURSION: &str = "… (recursion)";

/// What a component offers for its stacks.
pub(crate) struct Sources {
    pub has_export: bool,
    /// The encoded map in the positions of the metered code, or nothing.
    pub source_map: Vec<u8>,
}

/// The name of the optional export.
pub(crate) const EXPORT: &str = "stack";

/// Returns the entries of the stack, from the innermost. The store is useless afterwards.
pub(crate) fn find(store: &mut Store<Host>, sources: &Sources, error: &wasmtime::Error) -> Vec<String> {
    let Some(dump) = error.downcast_ref::<WasmCoreDump>() else { return Vec::new() };
    // A toolchain's stubs can have small memories of their own.
    let memory: Option<Memory> = dump.memories().iter().copied().max_by_key(|memory| memory.size(&*store));
    if sources.has_export {
        let text = memory.and_then(|memory| export::call(store, dump, memory)).unwrap_or_default();
        let lines: Vec<_> = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).collect();
        return shorten(&lines);
    }
    let map = SourceMap::decode(&sources.source_map);
    let mut frames: Vec<&str> = match &map {
        Some(map @ SourceMap { go: Some(layout), .. }) => {
            let frames = memory.and_then(|memory| goroutine::frames(store, dump, memory, map, layout));
            return shorten(&frames.unwrap_or_default());
        }
        Some(map) => dump.frames().iter().filter_map(|frame| mapped_frames(map, frame)).flatten().collect(),
        None => dump.frames().iter().filter_map(FrameInfo::func_name).collect(),
    };
    let may_be_cut = dump.frames().len() == EXAMINED_FRAMES_MAX;
    if may_be_cut && !frames.is_empty() {
        frames.push(OMITTED);
    }
    shorten(&frames)
}

fn mapped_frames<'a>(map: &'a SourceMap, frame: &FrameInfo) -> Option<impl Iterator<Item = &'a str>> {
    Some(map.frames_at(mapped_function(map, frame)?, frame.func_offset()? as u32))
}

/// Returns the map's number for a frame's function, if that is in the module of the map.
fn mapped_function(map: &SourceMap, frame: &FrameInfo) -> Option<u32> {
    trapped::index_in_mapped_module(frame)?.checked_sub(map.imported_functions)
}

/// Collapses recursions, and then bounds and escapes the entries.
fn shorten(frames: &[impl AsRef<[u8]>]) -> Vec<String> {
    // Comparing whole frames could take long. The extra byte makes the entry show that it was cut.
    let frames: Vec<&[u8]> =
        frames.iter().map(AsRef::as_ref).map(|frame| &frame[..frame.len().min(ENTRY_BYTES_MAX + 1)]).collect();

    let mut entries = Vec::new();
    let mut rest = &frames[..];
    while let [first, others @ ..] = rest {
        match leading_cycle(rest) {
            Some((length, rounds)) => {
                entries.extend_from_slice(&rest[..length]);
                entries.push(RECURSION.as_bytes());
                rest = &rest[length * rounds..];
            }
            None => {
                entries.push(*first);
                rest = others;
            }
        }
    }

    // A stack that is still too long keeps both of its ends.
    if entries.len() > STACK_ENTRIES_MAX {
        let gap = STACK_ENTRIES_MAX - OUTER_ENTRIES - 1;
        entries[gap] = OMITTED.as_bytes();
        entries.drain(gap + 1..entries.len() - OUTER_ENTRIES);
    }
    entries.into_iter().map(|bytes| Escaped { bytes, limit: ENTRY_BYTES_MAX }.to_string()).collect()
}

/// Returns the length and the rounds of the shortest cycle that repeats often enough at the start of `frames`.
fn leading_cycle(frames: &[&[u8]]) -> Option<(usize, usize)> {
    for length in 1..=CYCLE_FRAMES_MAX {
        let rounds = frames.chunks_exact(length).take_while(|round| **round == frames[..length]).count();
        if rounds >= CYCLE_ROUNDS_MIN {
            return Some((length, rounds));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shortened(frames: &str) -> String {
        shorten(&frames.split(' ').collect::<Vec<_>>()).join(" ")
    }

    #[test]
    fn recursion_is_collapsed_from_its_fourth_round() {
        assert_eq!(shortened("a b b b c"), "a b b b c");
        assert_eq!(shortened("a b b b b c"), "a b … (recursion) c");
        assert_eq!(shortened(&format!("a {}b d", "b c ".repeat(50))), "a b c … (recursion) b d");
    }

    #[test]
    fn long_stack_keeps_both_ends() {
        let entries = shorten(&(0..100).map(|number| number.to_string()).collect::<Vec<_>>());
        assert_eq!(entries.len(), STACK_ENTRIES_MAX);
        assert_eq!([0, 46, 47, 48, 63].map(|index| &*entries[index]), ["0", "46", "…", "84", "99"]);
    }
}
