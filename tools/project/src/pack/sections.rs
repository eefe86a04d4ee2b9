//! Takes a component apart into its sections, and puts it together again.

use std::borrow::Cow;

use wasm_encoder::{Component, RawSection};
use wasmparser::{Parser, Payload};

/// Returns the kind and the content of each section that is not inside another.
pub(super) fn sections(component: &[u8]) -> wasmparser::Result<Vec<(u8, Cow<'_, [u8]>)>> {
    let (mut parser, mut rest, mut sections) = (Parser::new(0), component, Vec::new());
    while let wasmparser::Chunk::Parsed { mut consumed, payload } = parser.parse(rest, true)? {
        match &payload {
            Payload::End(_) => break,
            Payload::ModuleSection { unchecked_range, .. } | Payload::ComponentSection { unchecked_range, .. } => {
                consumed += unchecked_range.len();
            }
            _ => {}
        }
        let section = payload.as_section();
        sections.extend(section.and_then(|(id, range)| Some((id, component.get(range)?.into()))));
        rest = rest.get(consumed..).unwrap_or_default();
    }
    Ok(sections)
}

pub(super) fn component(sections: &[(u8, Cow<'_, [u8]>)]) -> Vec<u8> {
    let mut component = Component::new();
    for (id, data) in sections {
        component.section(&RawSection { id: *id, data });
    }
    component.finish()
}
