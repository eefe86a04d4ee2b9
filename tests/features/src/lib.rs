//! Lets the tests of one package reuse the build of the whole workspace.
//!
//! Cargo gives a dependency only the features that the selected packages ask for. `cargo test -p lockstep-operator`
//! would therefore compile Tokio, and everything above it, a second time. The manifest of this empty crate asks for
//! the features that the workspace uses, and the other packages have it as a dev-dependency.
//!
//! `cargo hakari` generates such a crate as an ordinary dependency, and in one piece. That would add all of it to the
//! demo, to the consensus tests and to the programs that use `lockstep-client`.
//!
//! After a change to the dependencies, `tests/run features` names the features that are missing here.
