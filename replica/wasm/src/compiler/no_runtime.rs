//! Replaces `native.rs` without the feature `runtime`. Every compilation fails, so no [`Program`] can exist.

use std::convert::Infallible;
use std::sync::Arc;

use lockstep_machine::Instance;
use lockstep_types::CodeLimits;

use super::NO_RUNTIME;
use crate::log::Log;
use crate::meter::Metered;
use crate::world::World;

pub(crate) struct Program {
    pub world: &'static World,
    impossible: Infallible,
}

pub(super) fn compile(_: Metered) -> Result<Program, String> {
    Err(NO_RUNTIME.into())
}

pub(super) fn precompile(_: &Metered) -> Result<Vec<u8>, String> {
    Err(NO_RUNTIME.into())
}

pub(super) fn load(_: &[u8], _: u64, _: &[u8]) -> Result<Program, String> {
    Err(NO_RUNTIME.into())
}

pub(crate) fn instantiate(program: Arc<Program>, _: CodeLimits, _: Arc<Log>) -> Box<dyn Instance> {
    match program.impossible {}
}
