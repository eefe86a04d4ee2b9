//! Creates and builds state machine projects, for `lockstep machine new` and `lockstep machine build`.
//!
//! A project is a directory with the machine's source, a copy of its language's SDK in `lockstep/`, and a resource
//! file.

mod build;
mod create;
mod error;
mod language;
mod pack;
mod preinitialize;
mod resource;
mod template;
mod toolchain;

pub use build::{Built, build};
pub use create::create;
pub use error::Error;
pub use language::Language;
