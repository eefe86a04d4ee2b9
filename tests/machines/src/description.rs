//! Reduces a route in a machine's description to what all SDKs agree on, such as `{ops:[string]} -> integer`.

use serde_json::Value;

use crate::Result;
use crate::scenario::Step;

/// Replaces the description that the command `describe KIND NAME` has printed with the outline of that route.
pub fn reduce(step: &mut Step) -> Result<()> {
    if let ["describe", kind, name] = step.command.split(' ').collect::<Vec<_>>()[..]
        && let [line] = &mut step.output[..]
        && let Some(json) = line.strip_prefix("description ")
    {
        let root: Value = serde_json::from_str(json)?;
        let route = &root[kind][name];
        *line = format!("route {} -> {}", outline(&root, &route["request"])?, outline(&root, &route["reply"])?);
    }
    Ok(())
}

/// Leaves out `null`, which a list can also be in Go.
fn outline(root: &Value, schema: &Value) -> Result<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = root.pointer(reference.trim_start_matches('#'));
        return outline(root, target.ok_or_else(|| format!("the description lacks {reference}"))?);
    }
    if let Some(choices) = schema["anyOf"].as_array() {
        let choices = choices.iter().filter(|choice| choice["type"] != "null").map(|choice| outline(root, choice));
        return Ok(choices.collect::<Result<Vec<_>>>()?.join("|"));
    }
    Ok(match schema["type"].as_str() {
        Some("array") => format!("[{}]", outline(root, &schema["items"])?),
        Some("object") => {
            let mut fields = Vec::new();
            for (name, field) in schema["properties"].as_object().into_iter().flatten() {
                fields.push(format!("{name}:{}", outline(root, field)?));
            }
            fields.sort();
            format!("{{{}}}", fields.join(","))
        }
        Some(name) => name.to_owned(),
        None if schema["enum"][0].is_string() => "string".to_owned(),
        None => "any".to_owned(),
    })
}
