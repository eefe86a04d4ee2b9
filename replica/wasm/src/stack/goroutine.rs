//! Unwinds the stack of a goroutine in a trapped instance.
//!
//! Go leaves all WebAssembly frames whenever it switches goroutines or grows a stack, and later enters only the
//! innermost function again. Wasmtime's backtrace thus lacks callers. Go's own stack in memory is complete: each frame
//! ends with a return address, which holds a function and a position in it. The runtime could unwind that stack, but
//! not after a trap in its allocator or scheduler.

use wasmtime::{Memory, Store, WasmCoreDump};

use super::{EXAMINED_FRAMES_MAX, GoLayout, OMITTED, SourceMap, mapped_function};
use crate::host::Host;
use crate::meter::trapped;

// The globals in which Go keeps two of its registers.
const STACK_POINTER: usize = 0;
const GOROUTINE: usize = 2;

// The offsets of fields in the runtime's `g`. Go's linker and its assembly code depend on them too.
const STACK_END: u64 = 8;
const THREAD: u64 = 48;
const SAVED_STACK_POINTER: u64 = 56;
const SAVED_ADDRESS: u64 = 64;
/// The number of words at the start of the runtime's `m` that include `curg`, whose offset varies.
const THREAD_WORDS: u64 = 32;

/// The upper half of the first function's addresses.
const FIRST_FUNCTION: u64 = 0x1000;
/// The most bytes that follow the last return address of a stack.
const STACK_END_BYTES_MAX: u64 = 64;

/// A place in the code: a function, and a position in it.
type Place = (u32, u32);

/// Returns the frames of the first of these that has any: the code that trapped, the goroutine for which the runtime
/// was working, and the goroutine of the handler.
pub(super) fn frames<'a>(
    store: &mut Store<Host>,
    dump: &WasmCoreDump,
    memory: Memory,
    map: &'a SourceMap,
    layout: &GoLayout,
) -> Option<Vec<&'a str>> {
    let mut global = |index: usize| Some(trapped::guest_globals(dump).get(index)?.get(&mut *store));
    let pointer = u64::from(global(STACK_POINTER)?.i32()? as u32);
    let running = global(GOROUTINE)?.i64()? as u64;
    let stopped_at = trapped::noted_position(store, dump);
    let stacks = Stacks { memory: memory.data(&*store), map, layout };

    // The innermost function can be a helper without a frame. Without a position, it is also unknown whether a function
    // has set up its frame. Only the right guess leads to the end of the stack.
    let functions = dump.frames().iter().filter_map(|frame| mapped_function(map, frame)).take(2);
    let mut guesses = functions.zip([stopped_at, None]).flat_map(|(function, position)| {
        [position.unwrap_or(GoLayout::UNKNOWN_POSITION), position.unwrap_or(0)].map(|position| (function, position))
    });
    let trapped = guesses.find_map(|place| stacks.unwind(running, pointer, place, 0)).or_else(|| {
        // Between two functions, the address at which the goroutine continues is just below its stack pointer.
        let address = stacks.word(pointer.checked_sub(8)?, 0)?;
        stacks.unwind(running, pointer, stacks.place(address)?, 1)
    });

    // The offset of `curg` is unknown, so every word of the thread that points to one of its goroutines is a candidate.
    let thread = stacks.word(running, THREAD)?;
    let is_goroutine = |address: &u64| stacks.word(*address, THREAD) == Some(thread);
    let served = (1..THREAD_WORDS).filter_map(|index| stacks.word(thread, 8 * index)).filter(is_goroutine);
    let waiting = served.chain([layout.main_goroutine.into()]).filter(|goroutine| *goroutine != running);
    let waiting_stacks = waiting.filter_map(|goroutine| {
        let place = stacks.place(stacks.word(goroutine, SAVED_ADDRESS)?)?;
        let saved_pointer = stacks.word(goroutine, SAVED_STACK_POINTER)?;
        stacks.unwind(goroutine, saved_pointer, place, 1)
    });
    trapped.into_iter().chain(waiting_stacks).find(|frames| !frames.is_empty())
}

struct Stacks<'a, 'b> {
    memory: &'b [u8],
    map: &'a SourceMap,
    layout: &'b GoLayout,
}

impl<'a> Stacks<'a, '_> {
    fn word(&self, base: u64, offset: u64) -> Option<u64> {
        let address = usize::try_from(base.checked_add(offset)?).ok()?;
        Some(u64::from_le_bytes(*self.memory.get(address..)?.first_chunk()?))
    }

    /// Splits an address of code, whose lower 16 bits are the position. Returns `None` if it names no function.
    fn place(&self, address: u64) -> Option<Place> {
        let function = (address >> 16).checked_sub(FIRST_FUNCTION)?;
        if function >= self.layout.frames.len() as u64 {
            return None;
        }
        Some((function as u32, u32::from(address as u16)))
    }

    /// Returns the frames, unless the return addresses end too early. `back` is 1 if the first place is a return
    /// address, which belongs to the code after the call.
    fn unwind(&self, goroutine: u64, mut pointer: u64, mut place: Place, mut back: u32) -> Option<Vec<&'a str>> {
        let mut frames = Vec::new();
        for _ in 0..EXAMINED_FRAMES_MAX {
            let (function, position) = place;
            frames.extend(self.map.frames_at(function, position.saturating_sub(back)));

            let (set_up_at, frame_bytes) = *self.layout.frames.get(function as usize)?;
            if position >= set_up_at {
                pointer = pointer.checked_add(frame_bytes.into())?;
            }
            let bytes_to_end = self.word(goroutine, STACK_END)?.checked_sub(pointer)?;
            if bytes_to_end <= STACK_END_BYTES_MAX {
                return Some(frames);
            }

            let return_address = self.word(pointer, 0)?;
            place = self.place(return_address)?;
            back = 1;
            pointer += 8;
        }
        if !frames.is_empty() {
            frames.push(OMITTED);
        }
        Some(frames)
    }
}
