//! Tests of the WebAssembly host, through the executor.

mod calls;
mod support;
