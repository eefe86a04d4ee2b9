//! Tests of the WebAssembly host, through the executor.

mod application;
mod calls;
mod compilation;
mod components;
mod deadlines;
mod files;
mod indexes;
mod limits;
mod metering;
mod restoring;
mod stacks;
mod support;
mod text;
