//! Finds the version of the machine world that a project implements. Its copy of the SDK may be an old one.

use std::fs;
use std::path::Path;

use wasmparser::{Parser, Payload};

/// A version of `machine.wit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct World {
    /// The name under which a machine imports the host interface.
    pub host: &'static str,
    pub wit: &'static str,
}

impl World {
    pub const V0_1: World = World { host: "lockstep:machine/host@0.1.0", wit: lockstep_wasm::WIT_0_1 };
    pub const V0_2: World = World { host: "lockstep:machine/host@0.2.0", wit: lockstep_wasm::WIT };

    /// Returns the world of a core module. The exports decide, because a module need not import anything.
    pub fn of_module(module: &[u8]) -> World {
        let handles_answers = Parser::new(0).parse_all(module).any(|payload| match payload {
            Ok(Payload::ExportSection(exports)) => exports.into_iter().flatten().any(|it| it.name == "on-answer"),
            _ => false,
        });
        if handles_answers { World::V0_2 } else { World::V0_1 }
    }

    /// Returns the WIT for an SDK, given the path of its module for stacks. The export `stack` is optional, which WIT
    /// cannot express.
    pub fn wit_for_sdk(self, stack_module: &Path) -> String {
        let export = if stack_module.is_file() { "export stack: func() -> list<u8>;" } else { "" };
        self.wit.replace("import host;", &format!("import host;{export}"))
    }

    /// Returns the world of an SDK, given the source of its exports and its language's name for `on-answer`. The
    /// toolchain reports a missing file.
    pub fn of_sdk(exports: &Path, on_answer: &str) -> World {
        let is_old = fs::read_to_string(exports).is_ok_and(|text| !text.contains(on_answer));
        if is_old { World::V0_1 } else { World::V0_2 }
    }
}
