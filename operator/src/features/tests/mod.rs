//! Tests that span several features, and those of the small ones.

mod evidence;
mod labels;
mod security;
mod trial;

use crate::model::validate::Service;
use crate::model::validate::tests::{genesis, service};

/// Returns the bootstrapped example with these fields.
fn with(fields: &str) -> Service {
    Service {
        recorded: Some(genesis(3)),
        ..service(&format!("{}\n  {fields}\n", include_str!("../../../../examples/kv.yaml")))
    }
}
