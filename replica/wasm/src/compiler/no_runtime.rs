//! Replaces `native.rs` without the feature `runtime`. Every compilation fails, so no [`Program`] can exist.

use std::convert::Infallible;
use std::sync::Arc;

use lockstep_machine::Instance;
use lockstep_types::CodeLimits;

use super::NO_RUNTIME;
use super::output::{Output, PartId};
use crate::log::Log;
use crate::meter::Metered;
use crate::world::World;

pub(crate) struct Program {
    pub parts: Vec<(PartId, Infallible)>,
    pub world: &'static World,
    impossible: Infallible,
}

impl Program {
    pub fn prepare_spares(&self) {
        match self.impossible {}
    }

    pub fn guests_started(&self) -> u64 {
        match self.impossible {}
    }

    pub fn keep_spares(&self, _: usize) {
        match self.impossible {}
    }
}

pub(super) fn precompile(_: Metered, _: &[PartId], _: usize) -> Result<Output<Vec<u8>>, String> {
    Err(NO_RUNTIME.into())
}

pub(super) fn load(_: Output<impl AsRef<[u8]>>, _: &[Arc<Program>]) -> Result<Program, String> {
    Err(NO_RUNTIME.into())
}

pub(super) fn serialize(part: &Infallible, _: u64) -> Result<Vec<u8>, String> {
    match *part {}
}

pub(crate) fn instantiate(program: Arc<Program>, _: CodeLimits, _: Arc<Log>) -> Box<dyn Instance> {
    match program.impossible {}
}
