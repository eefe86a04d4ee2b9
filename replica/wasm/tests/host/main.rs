//! Tests of the WebAssembly host, through the executor.

mod calls;
mod compilation;
mod files;
mod metering;
mod support;
