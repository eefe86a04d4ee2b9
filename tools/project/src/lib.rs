//! Creates and builds state machine projects, for `lockstep machine new`, `build` and `update-sdk`.
//!
//! A project is a directory with the machine's source, a copy of its language's SDK in `lockstep/`, and a resource
//! file.

// `Error` and `Language` have helpers that only a build uses.
#![cfg_attr(not(feature = "build"), allow(dead_code))]

#[cfg(feature = "build")]
mod build;
mod create;
mod error;
mod example;
mod language;
#[cfg(feature = "build")]
mod pack;
mod replace;
#[cfg(feature = "build")]
mod resource;
mod sdk;
#[cfg(feature = "build")]
mod source_map;
mod template;
#[cfg(feature = "build")]
mod toolchain;
#[cfg(feature = "build")]
mod world;

#[cfg(feature = "build")]
pub use build::{Built, build};
pub use create::{create, create_example};
pub use error::Error;
pub use example::Example;
pub use language::Language;
pub use sdk::{Updated, update_sdk};
