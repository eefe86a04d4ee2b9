//! Validates a component and injects counters of steps and call depth into it.
//!
//! The counters are globals of an added core module, which every other core module imports. The original file is
//! validated before its indices are shifted, so none of its instructions can name the counters. The host sets and reads
//! the steps through an added export.
//!
//! Globals cannot cross the boundary of a component, and the copying between two components runs in code that Wasmtime
//! generates. Only one of the nested components may therefore contain real code. The others must be stubs, such as
//! those with which the JavaScript toolchain replaces WASI.

mod component;
pub(crate) mod counters;
mod function;
mod module;
mod survey;
#[cfg(feature = "runtime")]
pub(crate) mod trapped;

use wasmparser::Validator;

use crate::error::{CodeError, printable};
use crate::rules::FEATURES;

/// A component with counters.
pub(crate) struct Metered {
    pub component: Vec<u8>,
    /// The steps that an instantiation costs, apart from the size of the memories and the start functions.
    pub instantiation_steps: u64,
    /// The encoded source map in the positions of the new code, or nothing.
    pub source_map: Vec<u8>,
}

/// Validates a component and adds the counters.
pub(crate) fn instrument(original: &[u8]) -> Result<Metered, CodeError> {
    let survey = survey::survey(original)?;
    let (component, source_map) = component::rewrite(original, &survey)?;
    // The additions can collide with a name, or take a function over a size limit. The compiler must not be the first
    // to notice, because the code is in the log by then.
    Validator::new_with_features(FEATURES)
        .validate_all(&component)
        .map_err(|error| CodeError::Unmeterable(printable(error.message())))?;
    let source_map = source_map.map(|map| map.encode()).unwrap_or_default();
    Ok(Metered { component, instantiation_steps: survey.instantiation_steps, source_map })
}
