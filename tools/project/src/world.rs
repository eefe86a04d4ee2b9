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
    pub const V0_2: World = World { host: "lockstep:machine/host@0.2.0", wit: lockstep_wasm::WIT_0_2 };
    pub const V0_3: World = World { host: "lockstep:machine/host@0.3.0", wit: lockstep_wasm::WIT };

    /// Returns the world of a core module. The exports tell the first two apart, because a module need not import
    /// anything.
    pub fn of_module(module: &[u8]) -> World {
        let mut world = World::V0_1;
        for payload in Parser::new(0).parse_all(module).map_while(Result::ok) {
            match payload {
                Payload::ImportSection(section) => {
                    let mut imports = section.into_imports().flatten();
                    if imports.any(|import| import.module == Self::V0_3.host) {
                        return World::V0_3;
                    }
                }
                Payload::ExportSection(section) => {
                    let mut exports = section.into_iter().flatten();
                    if exports.any(|export| export.name == "on-answer") {
                        world = World::V0_2;
                    }
                }
                _ => {}
            }
        }
        world
    }

    /// Returns the WIT for an SDK, given the path of its module for stacks. The export `stack` is optional, which WIT
    /// cannot express.
    pub fn wit_for_sdk(self, stack_module: &Path) -> String {
        let export = if stack_module.is_file() { "export stack: func() -> list<u8>;" } else { "" };
        self.wit.replace("import host;", &format!("import host;{export}"))
    }

    /// Returns the world of an SDK, given the source of its exports and its language's names for `on-answer` and
    /// `answer-details`. The toolchain reports a missing file.
    pub fn of_sdk(exports: &Path, [on_answer, answer_details]: [&str; 2]) -> World {
        match fs::read_to_string(exports) {
            Ok(text) if !text.contains(on_answer) => World::V0_1,
            Ok(text) if !text.contains(answer_details) => World::V0_2,
            _ => World::V0_3,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_an_sdk_decides_the_world() {
        let (file, names) = (tempfile::NamedTempFile::new().unwrap(), ["on_answer", "answer_details"]);
        for (text, world) in [("", World::V0_1), ("on_answer", World::V0_2), ("on_answer answer_details", World::V0_3)]
        {
            fs::write(&file, text).unwrap();
            assert_eq!(World::of_sdk(file.path(), names).host, world.host);
            assert!(world.wit.contains(&world.host.replace("/host", "")));
        }
    }
}
