//! Validates a component and injects counters of steps and call depth into it.
//!
//! The counters are globals of an added core module, which every other core module imports. The original file is
//! validated before its indices are shifted, so none of its instructions can name the counters. The host sets and reads
//! the steps through an added export.
//!
//! Globals cannot cross the boundary of a component, and the copying between two components runs in code that Wasmtime
//! generates. Only one of the nested components may therefore contain real code. The others must be stubs, such as
//! those with which the JavaScript toolchain replaces WASI.
//!
//! The same rewriting lets the host restore a used instance: `state` takes the initial memory out of the modules, and
//! `restorer` resets their globals. Neither costs a step.

mod component;
pub(crate) mod counters;
mod function;
mod module;
pub(crate) mod restorer;
pub(crate) mod setup;
mod state;
mod survey;
#[cfg(feature = "runtime")]
pub(crate) mod trapped;

use wasmparser::Validator;

use self::setup::Setup;
use self::survey::Survey;
use crate::error::{CodeError, printable};
use crate::rules::FEATURES;
use crate::source_map::SourceMap;

/// A component with counters.
pub(crate) struct Metered {
    pub component: Vec<u8>,
    pub setup: Setup,
}

/// Checks that [`instrument`] accepts a component.
pub(crate) fn check(original: &[u8]) -> Result<(), CodeError> {
    // Without the restorer, the rewriting succeeds if it does so at all.
    rewrite(original, &survey::survey(original)?, false).map(drop)
}

/// Validates a component and adds the counters.
pub(crate) fn instrument(original: &[u8]) -> Result<Metered, CodeError> {
    let survey = survey::survey(original)?;
    // A component in which the restorer collides with a name or a limit still runs, in a new instance each time.
    let may_restore = survey.modules.iter().all(|module| module.state.is_restorable());
    let with_restorer = if may_restore { rewrite(original, &survey, true).ok() } else { None };
    let is_restorable = with_restorer.is_some();
    let (component, source_map) = match with_restorer {
        Some(rewritten) => rewritten,
        None => rewrite(original, &survey, false)?,
    };

    // Each module that defines a memory gets one image, which all instances of that module share.
    let mut owners = survey.memories.clone();
    owners.sort_unstable();
    owners.dedup();
    let image_position = |owner: &usize| owners.partition_point(|other| other < owner) as u32;
    let setup = Setup {
        instantiation_steps: survey.instantiation_steps,
        source_map: source_map.map(|map| map.encode()).unwrap_or_default(),
        is_restorable,
        images: owners.iter().map(|owner| survey.modules[*owner].state.image()).collect(),
        memories: survey.memories.iter().map(image_position).collect(),
    };
    Ok(Metered { component, setup })
}

fn rewrite(original: &[u8], survey: &Survey<'_>, restores: bool) -> Result<(Vec<u8>, Option<SourceMap>), CodeError> {
    let (component, source_map) = component::rewrite(original, survey, restores)?;
    // The additions can collide with a name, or take a function over a size limit. The compiler must not be the first
    // to notice, because the code is in the log by then.
    Validator::new_with_features(FEATURES)
        .validate_all(&component)
        .map_err(|error| CodeError::Unmeterable(printable(error.message())))?;
    Ok((component, source_map))
}
