//! The functions that fail.

use std::hint::black_box;

use lockstep::Context;

pub fn raise(number: u64) -> u64 {
    assert!(number != 7, "oops");
    number
}

pub fn spin(mut number: u64) -> u64 {
    while black_box(number) != 0 {
        number |= 1;
    }
    number
}

pub fn write(context: &mut Context, bytes: usize) -> u64 {
    context.put(vec![0; bytes], b"");
    0
}

pub fn read(context: &Context) -> u64 {
    let key = vec![0; 1 << 20];
    while context.get(&key).is_none() {}
    0
}

pub fn grow() -> u64 {
    black_box(Vec::<u8>::with_capacity(1 << 30)).len() as u64
}

pub fn recurse(depth: u64) -> u64 {
    if depth == 0 { 0 } else { black_box(recurse(black_box(depth + 1))) }
}
