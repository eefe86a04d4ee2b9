//! The host that runs WebAssembly components as deterministic state machines.
