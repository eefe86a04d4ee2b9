//! Tests of the WebAssembly host, through the executor.

mod application;
mod calls;
mod compilation;
mod files;
mod metering;
mod stacks;
mod support;
