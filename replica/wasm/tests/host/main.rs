//! Tests of the WebAssembly host, through the executor.

mod application;
mod calls;
mod compilation;
mod deadlines;
mod files;
mod limits;
mod metering;
mod stacks;
mod support;
