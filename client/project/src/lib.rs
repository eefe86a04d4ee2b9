//! Creates and builds state machine projects, for `lockstep machine new` and `lockstep machine build`.
//!
//! A project is a directory with the machine's source, a copy of its language's SDK in `lockstep/`, and a resource
//! file.

mod build;
mod create;
mod error;
mod example;
mod language;
mod pack;
mod preinitialize;
mod resource;
mod source_map;
mod template;
mod toolchain;
mod world;

pub use build::{Built, build};
pub use create::{create, create_example};
pub use error::Error;
pub use example::Example;
pub use language::Language;
